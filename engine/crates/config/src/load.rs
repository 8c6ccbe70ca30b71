//! Merges the sources of settings into a [`Config`], and attributes each value and each error to its source.
//!
//! ```text
//! flags ▸ variables ▸ file ▸ --dev ▸ derived defaults ──▶ merge ──▶ one command line ──▶ clap ──▶ Config::validate
//! ```

use std::error::Error;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::ContextKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, FromArgMatches};
use walrus_common::platform::memory::{MemoryLimit, counts_sockets};

use super::setting::{self, Assignment, Kind, Setting, Source};
use super::validate::require;
use super::{Config, ConfigError, Listed, Listing, command, dev, environment, file, memory};

/// The port that Kafka's clients and tutorials assume. Only `--dev` takes it unasked, because clients that are meant
/// for a local Kafka then write to this node.
const KAFKA_PORT: u16 = 9092;
/// If any of these settings is given, the node does not also listen on [`KAFKA_PORT`]. An operator who chooses ports
/// may have assigned that one to another node, and one who chooses a host may have a firewall that covers only the
/// client port.
const PORT_SETTINGS: [&str; 5] = ["client-host", "client-port", "listener", "raft-port", "admin-port"];
const TOPIC_DEFAULT: &str = "topic-default";

/// An invalid configuration. The message names the flag, the variable, or the file and line.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LoadError(pub(super) String);

/// Builds and validates the configuration from the matches of [`command`](command::command), the environment
/// `variables`, and the file that either names. Calls `warn` for each variable or key that has no effect.
pub fn load(
    arguments: &ArgMatches,
    variables: impl IntoIterator<Item = (OsString, OsString)>,
    mut warn: impl FnMut(String),
) -> Result<Config, LoadError> {
    let settings = Setting::all();
    let mut variables = environment::collect(variables);
    let path = variables.remove(environment::CONFIG).map(PathBuf::from);
    let path = arguments.get_one::<PathBuf>(command::CONFIG).or(path.as_ref());
    let sources = [
        flags(&settings, arguments),
        environment::read(&settings, variables, &mut warn)?,
        path.map(|path| file::read(&settings, path)).transpose()?.unwrap_or_default(),
    ];
    let mut merged = Vec::new();
    for source in sources {
        merge(&mut merged, source, &mut warn)?;
    }
    if find(&merged, "dev").is_some_and(Assignment::is_active) {
        add_dev_defaults(&settings, &mut merged)?;
    }

    let counts_sockets = find(&merged, "memory-bytes").is_some() || counts_sockets();
    let memory = memory_limit(&parse(&merged)?).map_err(|error| attribute(&error, &merged))?;
    merge(&mut merged, derived_defaults(&settings, memory), &mut drop)?;
    let mut config = parse(&merged)?;
    config.divide_memory(memory, counts_sockets).map_err(|error| attribute(&error, &merged))?;

    let has_ports = PORT_SETTINGS.iter().filter_map(|name| find(&merged, name)).any(|it| it.source != Source::Dev);
    config.bootstrap_port = (config.dev && !has_ports && !config.has_peers()).then_some(KAFKA_PORT);
    config.validate().map_err(|error| attribute(&error, &merged))?;
    config.listing = list(&settings, &merged);
    Ok(config)
}

fn flags<'a>(settings: &'a [Setting], arguments: &ArgMatches) -> Vec<Assignment<'a>> {
    let given = settings.iter().filter(|it| arguments.value_source(&it.name) == Some(ValueSource::CommandLine));
    let values = |name| arguments.get_raw(name).into_iter().flatten().map(OsString::from).collect();
    given.map(|setting| Assignment { setting, values: values(&setting.name), source: Source::Flag }).collect()
}

/// Adds the defaults of `--dev`. Topic defaults are added one by one: if they formed a list like any other, a user who
/// sets one would lose Kafka's values for the rest.
fn add_dev_defaults<'a>(settings: &'a [Setting], merged: &mut Vec<Assignment<'a>>) -> Result<(), LoadError> {
    let name_of = |default: &str| default.split('=').next().unwrap_or_default().to_owned();
    let defaults = find(merged, TOPIC_DEFAULT).into_iter().flat_map(|it| &it.values);
    let defaults = defaults.map(|default| name_of(&default.to_string_lossy()));
    let given: Vec<String> = defaults.chain(merged.iter().map(|it| it.setting.name.clone())).collect();

    for &(name, value) in dev::FOR_TESTS.iter().chain(dev::KAFKAS_RULES) {
        if name == TOPIC_DEFAULT {
            if given.iter().any(|given| dev::replaces(given, &name_of(value))) {
                continue;
            }
            if let Some(list) = merged.iter_mut().find(|it| it.setting.name == name) {
                list.values.push(value.into());
                continue;
            }
        }
        let setting = settings.iter().find(|setting| setting.name == name).expect("--dev changes existing settings");
        merge(merged, vec![Assignment { setting, values: vec![value.into()], source: Source::Dev }], &mut drop)?;
    }
    Ok(())
}

/// Returns the configured limit, or else the one that the host sets.
fn memory_limit(config: &Config) -> Result<MemoryLimit, ConfigError> {
    let detected = MemoryLimit::detect();
    let limit = config.memory_bytes.map_or(detected, MemoryLimit::of);
    let problem = format!("{limit} is more than the {detected} that the host allows; lower it, or leave it out");
    require(limit <= detected, "--memory-bytes", &problem)?;
    Ok(limit)
}

fn derived_defaults(settings: &[Setting], limit: MemoryLimit) -> Vec<Assignment<'_>> {
    let assignment = |(name, value): (&str, usize)| {
        let setting = settings.iter().find(|setting| setting.name == name).expect("the memory sizes existing settings");
        Assignment { setting, values: vec![value.to_string().into()], source: Source::Derived }
    };
    memory::lowered_defaults(limit).into_iter().chain([("memory-bytes", limit.bytes())]).map(assignment).collect()
}

fn find<'a, 'b>(assignments: &'b [Assignment<'a>], name: &str) -> Option<&'b Assignment<'a>> {
    assignments.iter().find(|assignment| assignment.setting.name == name)
}

/// Returns an assignment that cannot be combined with `setting`.
fn excluding<'a, 'b>(assignments: &'b [Assignment<'a>], setting: &Setting) -> Option<&'b Assignment<'a>> {
    assignments.iter().find(|other| other.is_active() && setting.conflicts.contains(&other.setting.name))
}

/// Adds the assignments of one source to `merged`, which holds those of the sources with higher precedence.
///
/// Two settings that exclude each other are an error within a source. Across sources, the one with higher precedence
/// wins, as it does for a single setting: `--listener` replaces the `client-port` of a file.
fn merge<'a>(
    merged: &mut Vec<Assignment<'a>>,
    source: Vec<Assignment<'a>>,
    warn: &mut impl FnMut(String),
) -> Result<(), LoadError> {
    let stronger = merged.len();
    for mut assignment in source {
        let setting = assignment.setting;
        let normalize = |value: &OsString| {
            let invalid = |problem| format!("{assignment}: invalid value `{}`: {problem}", value.to_string_lossy());
            setting.normalize(value).map_err(|problem| LoadError(invalid(problem)))
        };
        assignment.values = assignment.values.iter().map(normalize).collect::<Result<_, _>>()?;
        if find(merged, &setting.name).is_some() {
            continue;
        }
        if assignment.is_active() {
            if let Some(winner) = excluding(&merged[..stronger], setting) {
                warn(format!("{assignment} has no effect, because {winner} replaces it"));
                continue;
            }
            if let Some(other) = excluding(&merged[stronger..], setting) {
                return Err(LoadError(format!("{assignment} cannot be used with {other}; remove one of them")));
            }
        }
        merged.push(assignment);
    }
    Ok(())
}

fn parse(merged: &[Assignment<'_>]) -> Result<Config, LoadError> {
    let mut line = Vec::new();
    for Assignment { setting, values, .. } in merged.iter().filter(|assignment| assignment.is_active()) {
        for value in values {
            let mut argument = OsString::from(format!("--{}", setting.name));
            if setting.kind != Kind::Switch {
                argument.push("=");
                argument.push(value);
            }
            line.push(argument);
        }
    }
    let parsed = setting::parser().try_get_matches_from(line).and_then(|matches| Config::from_arg_matches(&matches));
    parsed.map_err(|error| {
        // clap describes the argument as `--name <VALUE>`.
        let argument = error.get(ContextKind::InvalidArg).map_or_default(ToString::to_string);
        let assignment = argument.trim_start_matches('-').split(' ').next().and_then(|name| find(merged, name));
        let rendered = error.to_string();
        let summary = rendered.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
        LoadError(match (assignment, error.get(ContextKind::InvalidValue), error.source()) {
            (Some(assignment), Some(value), Some(problem)) => {
                format!("{assignment}: invalid value `{value}`: {problem}")
            }
            (Some(assignment), ..) => format!("{assignment}: {summary}"),
            (None, ..) => summary.to_owned(),
        })
    })
}

/// Adds the sources of the settings that a failed validation mentions. The rejected setting may be at its default, and
/// fail only because of another one.
fn attribute(error: &ConfigError, merged: &[Assignment<'_>]) -> LoadError {
    let mut message = match find(merged, error.flag.trim_start_matches('-')) {
        Some(assignment) => format!("{assignment}: {}", error.problem),
        None => error.to_string(),
    };
    let words = error.problem.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-');
    for other in words.filter_map(|word| find(merged, word.strip_prefix("--")?)) {
        if other.source != Source::Flag {
            message += &format!(" (--{} is set by {})", other.setting.name, other.source);
        }
    }
    LoadError(message)
}

/// Lists the settings that are in effect.
fn list(settings: &[Setting], merged: &[Assignment<'_>]) -> Listing {
    let describe = |setting: &Setting| {
        let assignment = find(merged, &setting.name);
        if assignment.is_none() && (setting.arg.is_hide_set() || excluding(merged, setting).is_some()) {
            return None;
        }
        let values = match assignment {
            Some(assignment) => assignment.values.iter().map(|value| value.to_string_lossy().into()).collect(),
            None if setting.kind == Kind::Switch => vec![false.to_string()],
            None => setting.arg.get_default_values().iter().map(|value| value.to_string_lossy().into()).collect(),
        };
        Some(Listed {
            section: setting.arg.get_help_heading().unwrap_or_default().to_owned(),
            name: setting.name.clone(),
            values,
            is_list: setting.kind == Kind::List,
            source: assignment.map(|assignment| assignment.source.to_string()),
        })
    };
    settings.iter().filter_map(describe).collect()
}
