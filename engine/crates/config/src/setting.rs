//! What all sources of settings share: the definitions that [`Config`] declares, their units, and assignments.

use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

use byte_unit::Byte;
use clap::builder::{BoolishValueParser, TypedValueParser};
use clap::{Arg, ArgAction, Command, CommandFactory};

use super::Config;

const BYTE_UNITS: [(&str, u64); 5] =
    [("GiB", 1 << 30), ("MiB", 1 << 20), ("MB", 1_000_000), ("KiB", 1 << 10), ("kB", 1000)];
const TIME_UNITS: [(&str, u64); 5] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

/// Returns the definitions of all settings, as a command that reads no environment variables.
pub(crate) fn parser() -> Command {
    Config::command().mut_args(|arg| arg.env(None)).no_binary_name(true)
}

/// The form of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A flag without a value, which is off by default.
    Switch,
    Bool,
    Bytes,
    Millis,
    List,
    Other,
}

/// The definition of one setting.
pub(crate) struct Setting {
    /// The long flag without its leading dashes, which is also the key in the file.
    pub name: String,
    pub kind: Kind,
    pub arg: Arg,
    /// The names of the settings that exclude this one.
    pub conflicts: Vec<String>,
}

impl Setting {
    /// Returns all settings in the order of their declaration.
    pub(crate) fn all() -> Vec<Setting> {
        let command = Config::command();
        let name = |arg: &Arg| arg.get_long().expect("every setting has a long flag").to_owned();
        // clap records a conflict only on the side that declares it.
        let declares = |one: &Arg, other: &Arg| command.get_arg_conflicts_with(one).contains(&other);
        let setting = |arg: &Arg| {
            let value_name = arg.get_value_names().and_then(<[_]>::first).map(clap::builder::Str::as_str);
            let kind = match (arg.get_action(), value_name) {
                (ArgAction::SetTrue, _) => Kind::Switch,
                (ArgAction::Append, _) => Kind::List,
                (_, Some("BOOL")) => Kind::Bool,
                (_, Some("BYTES")) => Kind::Bytes,
                (_, Some("MS")) => Kind::Millis,
                _ => Kind::Other,
            };
            let conflicts = command.get_arguments().filter(|other| declares(arg, other) || declares(other, arg));
            Setting { name: name(arg), kind, arg: arg.clone(), conflicts: conflicts.map(name).collect() }
        };
        command.get_arguments().map(setting).collect()
    }

    /// Returns the setting's name, followed by its aliases.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        std::iter::once(self.name.as_str()).chain(self.arg.get_all_aliases().unwrap_or_default())
    }

    /// Converts units and the spellings of booleans to the form that [`Config`] parses. The error says what was
    /// expected.
    pub(crate) fn normalize(&self, value: &OsString) -> Result<OsString, &'static str> {
        let text = value.to_string_lossy();
        let normal = match self.kind {
            Kind::List | Kind::Other => return Ok(value.clone()),
            Kind::Switch | Kind::Bool => {
                let parsed = BoolishValueParser::new().parse_ref(&Command::new("walrus"), None, value);
                parsed.map_err(|_| "expected true or false")?.to_string()
            }
            Kind::Bytes | Kind::Millis if text.parse::<u64>().is_ok() => return Ok(value.clone()),
            Kind::Bytes => parse_bytes(&text).ok_or("expected bytes, or a size such as 512MiB or 20MB")?.to_string(),
            Kind::Millis => {
                parse_millis(&text).ok_or("expected whole milliseconds, or a time such as 30s, 5m or 7d")?.to_string()
            }
        };
        Ok(normal.into())
    }

    /// Returns the default value with the largest unit that keeps it exact.
    pub(crate) fn readable_default(&self) -> Option<String> {
        let text = self.arg.get_default_values().first()?.to_string_lossy();
        let units = match self.kind {
            Kind::Bytes => BYTE_UNITS,
            Kind::Millis => TIME_UNITS,
            _ => return Some(text.into_owned()),
        };
        let number: u64 = text.parse().expect("a size or time is a number");
        let unit = units.iter().find(|(_, size)| number > 0 && number.is_multiple_of(*size));
        Some(unit.map_or_else(|| number.to_string(), |(unit, size)| format!("{}{unit}", number / size)))
    }
}

pub(crate) fn parse_bytes(text: &str) -> Option<u64> {
    // `512M` means 512 MiB to Java and 512 MB to Kubernetes, so the unit must be spelled out.
    let bytes = Byte::parse_str(text, true).ok().filter(|_| text.ends_with(['B', 'b', 'i']))?;
    bytes.as_u64_checked()
}

pub(crate) fn parse_millis(text: &str) -> Option<u64> {
    // Reject `M`. The user probably means minutes, but humantime reads `5M` as five months.
    let time = humantime::parse_duration(text).ok().filter(|_| !text.contains('M'))?;
    time.as_millis().try_into().ok().filter(|_| time.subsec_nanos().is_multiple_of(1_000_000))
}

/// Returns the name of the documented setting that is most similar to `unknown`.
pub(crate) fn nearest<'a>(settings: &'a [Setting], unknown: &str) -> &'a str {
    let unknown = unknown.to_lowercase().replace(['_', '.'], "-");
    // Edit distance finds typing errors, and shared letter pairs find missing or swapped words.
    let similarity =
        |name: &str| strsim::normalized_damerau_levenshtein(name, &unknown) + strsim::sorensen_dice(name, &unknown);
    let visible = settings.iter().filter(|setting| !setting.arg.is_hide_set());
    let scores = visible.flat_map(|setting| setting.names().map(|name| (similarity(name), setting.name.as_str())));
    scores.max_by(|one, other| one.0.total_cmp(&other.0)).expect("there are settings").1
}

/// Where a value comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Source {
    Flag,
    Variable(String),
    File {
        path: PathBuf,
        line: usize,
    },
    Dev,
    /// The host's memory, or a default that was lowered to fit the memory.
    Derived,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Flag => f.write_str("command line"),
            Source::Variable(name) => write!(f, "environment variable {name}"),
            Source::File { path, line } => write!(f, "{}:{line}", path.display()),
            Source::Dev => f.write_str("default of --dev"),
            Source::Derived => f.write_str("default for the available memory"),
        }
    }
}

/// The value that one source gives to a setting.
pub(crate) struct Assignment<'a> {
    pub setting: &'a Setting,
    /// Exactly one, unless the setting is a list.
    pub values: Vec<OsString>,
    pub source: Source,
}

impl Assignment<'_> {
    /// Returns false for an empty list and for a switch that is off. Such an assignment still overrides the same
    /// setting from another source, but it does not conflict with other settings.
    pub(crate) fn is_active(&self) -> bool {
        self.values.first().is_some_and(|value| self.setting.kind != Kind::Switch || value == "true")
    }
}

impl fmt::Display for Assignment<'_> {
    /// Names the setting as the user wrote it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.source {
            Source::Flag => write!(f, "--{}", self.setting.name),
            Source::Variable(name) => f.write_str(name),
            source => write!(f, "{source}: {}", self.setting.name),
        }
    }
}
