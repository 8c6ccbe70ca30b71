//! Settings from a TOML file. Its keys are the long flags, without sections.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use toml::de::{DeTable, DeValue};
use walrus_common::collections::SortCold;

use super::LoadError;
use super::command::{CHECK_CONFIG, CONFIG};
use super::setting::{Assignment, Kind, Setting, Source, nearest};

/// Maximum size of the file, so that a wrong path does not fill the memory.
const FILE_BYTES_MAX: usize = 1 << 20;

/// Returns the settings in the file at `path`, in the order of its lines.
pub(crate) fn read<'a>(settings: &'a [Setting], path: &Path) -> Result<Vec<Assignment<'a>>, LoadError> {
    let text = read_text(path).map_err(|error| {
        LoadError(format!("cannot read {}: {error}; check --config or WALRUS_CONFIG", path.display()))
    })?;

    let source_at = |position: usize| {
        let line = 1 + text.bytes().take(position).filter(|&byte| byte == b'\n').count();
        Source::File { path: path.to_owned(), line }
    };
    let table = DeTable::parse(&text).map_err(|error| {
        let source = source_at(error.span().map_or(0, |span| span.start));
        let hint = "write `key = value` once per key, and quote text and values with units";
        LoadError(format!("{source}: invalid TOML: {}; {hint}", error.message()))
    })?;

    let mut entries: Vec<_> = table.get_ref().iter().collect();
    entries.sort_cold_by_key(|(key, _)| key.span().start);
    let mut assignments: Vec<Assignment<'a>> = Vec::new();
    for (key, value) in entries {
        let source = source_at(key.span().start);
        let key = key.get_ref().as_ref();
        let value = value.get_ref();
        let fail = |problem: String| LoadError(format!("{source}: {problem}"));
        let Some(setting) = settings.iter().find(|setting| setting.names().any(|name| name == key)) else {
            return Err(fail(describe_unknown(settings, key, value)));
        };
        if let Some(earlier) = assignments.iter().find(|earlier| earlier.setting.name == setting.name) {
            return Err(fail(format!("`{key}` is the same setting as {earlier}; remove one of them")));
        }

        let values = match value {
            DeValue::Array(items) if setting.kind == Kind::List => {
                items.iter().map(|item| scalar(item.get_ref())).collect()
            }
            value => scalar(value).map(|value| vec![value]),
        };
        let values = values.map_err(|problem| fail(format!("{key}: {problem}")))?;
        assignments.push(Assignment { setting, values, source });
    }
    Ok(assignments)
}

fn read_text(path: &Path) -> io::Result<String> {
    let text = io::read_to_string(File::open(path)?.take(FILE_BYTES_MAX as u64 + 1))?;
    if text.len() > FILE_BYTES_MAX { Err(io::Error::other("the file is larger than 1 MiB")) } else { Ok(text) }
}

fn describe_unknown(settings: &[Setting], key: &str, value: &DeValue<'_>) -> String {
    if [CONFIG, CHECK_CONFIG].contains(&key) {
        return format!("`{key}` cannot be set in the file; use --{key}");
    }
    let Some(table) = value.as_table() else {
        return format!("unknown key `{key}`; did you mean `{}`?", nearest(settings, key));
    };
    // TOML reads a key in Kafka's style, such as `node.id`, as a section too.
    let full = table.keys().next().map_or(key.to_owned(), |inner| format!("{key}.{}", inner.get_ref()));
    format!(
        "unknown key `{full}`; the file has no sections or dotted keys; did you mean `{}`?",
        nearest(settings, &full)
    )
}

/// Returns a value as it would be written on the command line.
fn scalar(value: &DeValue<'_>) -> Result<OsString, String> {
    let text = match value {
        DeValue::String(text) => text.to_string(),
        DeValue::Boolean(value) => value.to_string(),
        DeValue::Integer(number) => {
            i128::from_str_radix(number.as_str(), number.radix()).map_err(|error| error.to_string())?.to_string()
        }
        other => return Err(format!("expected a string, an integer or a boolean, but found {}", other.type_str())),
    };
    Ok(text.into())
}
