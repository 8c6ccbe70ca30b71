//! The command line and its `--help`.
//!
//! The flags here only collect text. Values, conflicts and requirements are checked once all sources are merged,
//! because another source may complete or override what one of them says.

use clap::{Arg, ArgAction, Command, value_parser};

use super::setting::{Kind, Setting};

/// The id of the flag that names the configuration file.
pub(crate) const CONFIG: &str = "config";
/// The id of the flag that prints the settings instead of starting a node.
pub const CHECK_CONFIG: &str = "check-config";

const ABOUT: &str =
    "Walrus: a Kafka-compatible distributed log. Without --seeds or --join, it runs as a single-node broker.";
/// The settings that `-h` shows: those of a first start.
const FIRST_SETTINGS: [&str; 11] = [
    "node-id",
    "data-dir",
    "dev",
    "log",
    "client-host",
    "client-port",
    "seeds",
    "admin-port",
    "security-dir",
    "insecure",
    "topic-default",
];
const AFTER_SHORT_HELP: &str = "`walrus --help` lists all settings. To try Walrus, run `walrus --dev`.";
const AFTER_HELP: &str = "\
A setting such as --data-dir is also the variable WALRUS_DATA_DIR and the key data-dir in the file. A flag overrides \
a variable, which overrides the file. BYTES and MS accept units, such as 512MiB and 30s.

Examples:
  walrus --data-dir /var/lib/walrus
  walrus --config walrus.toml --check-config
  walrus --dev --client-port 0";

/// Returns the broker's command line, whose matches [`load`](super::load) takes.
pub fn command() -> Command {
    let config = Arg::new(CONFIG)
        .long(CONFIG)
        .value_name("FILE")
        .value_parser(value_parser!(std::path::PathBuf))
        .help("Read settings from this TOML file");
    let check = Arg::new(CHECK_CONFIG)
        .long(CHECK_CONFIG)
        .action(ArgAction::SetTrue)
        .help("Validate the settings, print each with its source, and exit");
    let command = Command::new("walrus").version(env!("CARGO_PKG_VERSION")).about(ABOUT);
    let command = command.after_help(AFTER_SHORT_HELP).after_long_help(AFTER_HELP);
    command.args([config, check]).args(Setting::all().iter().map(flag))
}

fn flag(setting: &Setting) -> Arg {
    let declared = &setting.arg;
    let owned = |names: Option<Vec<&str>>| names.into_iter().flatten().map(str::to_owned).collect::<Vec<_>>();
    let mut flag = Arg::new(&setting.name)
        .long(&setting.name)
        .aliases(owned(declared.get_aliases()))
        .visible_aliases(owned(declared.get_visible_aliases()))
        .help(declared.get_help().cloned().unwrap_or_default())
        .help_heading(declared.get_help_heading().expect("every setting has a section").to_owned())
        .hide(declared.is_hide_set())
        .hide_short_help(!FIRST_SETTINGS.contains(&setting.name.as_str()))
        .value_parser(value_parser!(std::ffi::OsString));
    if setting.kind == Kind::Switch {
        // `--switch=false` overrides a variable or the file.
        return flag.value_name("BOOL").num_args(0..=1).require_equals(true).default_missing_value("true");
    }
    if let Some(default) = setting.readable_default() {
        flag = flag.default_value(default);
    }
    flag.action(declared.get_action().clone()).value_names(declared.get_value_names().unwrap_or_default())
}
