//! Settings from environment variables.

use std::collections::BTreeMap;
use std::ffi::OsString;

use walrus_common::collections::CollectOrdered;

use super::LoadError;
use super::setting::{Assignment, Kind, Setting, Source, nearest};

const PREFIX: &str = "WALRUS_";
/// The variable that names the configuration file.
pub(crate) const CONFIG: &str = "WALRUS_CONFIG";
/// The variables of `walrus-cli` and of the fixtures in `examples/`, which a broker often inherits.
const OF_OTHER_PROGRAMS: [&str; 8] = [
    "WALRUS_ADDR",
    "WALRUS_BIN",
    "WALRUS_CLI_PASSWORD_FILE",
    "WALRUS_CLI_TLS_CA",
    "WALRUS_CLI_TLS_CERT",
    "WALRUS_CLI_TLS_KEY",
    "WALRUS_CLI_TOKEN_FILE",
    "WALRUS_CLI_USER",
];
/// The prefixes of the variables that tests use.
const OF_TESTS: [&str; 3] = ["WALRUS_TEST_", "WALRUS_FAULTS_", "WALRUS_PREVIOUS_RELEASE"];

pub(crate) type Variables = BTreeMap<String, OsString>;

/// Returns the variables that can be settings. An empty one counts as not set, as templates often produce those.
pub(crate) fn collect(all: impl IntoIterator<Item = (OsString, OsString)>) -> Variables {
    let named = all.into_iter().filter_map(|(name, value)| Some((name.into_string().ok()?, value)));
    named
        .filter(|(name, value)| !value.is_empty() && !is_service_link(name, &value.to_string_lossy()))
        .collect_ordered()
}

/// Returns true for the variables that Kubernetes sets for each service. A service named `walrus-admin` produces
/// `WALRUS_ADMIN_PORT=tcp://10.0.0.1:8091`, which is the name of a setting.
fn is_service_link(name: &str, value: &str) -> bool {
    let is_url = ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.starts_with(scheme));
    let has_port_number =
        name.split("_PORT_").skip(1).any(|rest| rest.starts_with(|first: char| first.is_ascii_digit()));
    name.ends_with("_PORT") && is_url
        || has_port_number
        || name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
}

fn variable_of(name: &str) -> String {
    format!("{PREFIX}{}", name.to_uppercase().replace('-', "_"))
}

/// Returns the settings among `variables`, and warns of each other variable that looks like one.
pub(crate) fn read<'a>(
    settings: &'a [Setting],
    mut variables: Variables,
    warn: &mut impl FnMut(String),
) -> Result<Vec<Assignment<'a>>, LoadError> {
    let mut assignments = Vec::new();
    for setting in settings {
        let mut found: Vec<_> = setting.names().filter_map(|name| variables.remove_entry(&variable_of(name))).collect();
        if let [(one, _), (other, _), ..] = &found[..] {
            return Err(LoadError(format!("{one} and {other} are the same setting; remove one of them")));
        }
        // A flag can declare a variable of its own, such as `RUST_LOG`. Other programs read that too, so it is used
        // only if the `WALRUS_*` variable is not set.
        let shared = || variables.remove_entry(setting.arg.get_env()?.to_str()?);
        if let Some((name, value)) = found.pop().or_else(shared) {
            let values = match setting.kind {
                Kind::List => split_list(&value.to_string_lossy(), setting.arg.get_value_delimiter()),
                _ => vec![value],
            };
            assignments.push(Assignment { setting, values, source: Source::Variable(name) });
        }
    }
    for name in variables.keys() {
        let is_foreign = OF_OTHER_PROGRAMS.contains(&name.as_str()) || OF_TESTS.iter().any(|it| name.starts_with(it));
        if let Some(unknown) = name.strip_prefix(PREFIX).filter(|_| !is_foreign) {
            let is_config = strsim::damerau_levenshtein(name, CONFIG) <= 2 || name.starts_with(CONFIG);
            let nearest = if is_config { CONFIG.into() } else { variable_of(nearest(settings, unknown)) };
            warn(format!("{name} is not a setting and has no effect; did you mean {nearest}?"));
        }
    }
    Ok(assignments)
}

/// Splits a list at white space, and at the setting's own delimiter if it has one. Commas do not separate items in
/// general, because the items of some lists contain them.
fn split_list(text: &str, delimiter: Option<char>) -> Vec<OsString> {
    let items = text.split(|letter: char| letter.is_whitespace() || Some(letter) == delimiter);
    items.filter(|item| !item.is_empty()).map(OsString::from).collect()
}
