//! Reads keys and values from a TOML file, a profile or the command line, each with the place where it was written.

use serde::Deserialize;
use serde_json::{Map, Value};
use toml::Spanned;
use toml::de::{DeTable, DeValue, ValueDeserializer};

/// The name of the tables that hold the cases of a file.
const CASE: &str = "case";

/// A key with its value or its list of values.
#[derive(Debug, Clone, PartialEq)]
pub struct Entry {
    /// The names of nested tables are joined with dots.
    pub key: String,
    pub value: Value,
    /// Such as `orders.toml:3`.
    pub place: String,
}

impl Entry {
    /// Parses `KEY=VALUE` or `KEY=VALUE,VALUE`. A value is TOML, except that a string needs no quotes.
    pub fn of_argument(argument: &str) -> Result<Entry, String> {
        let place = format!("SET={argument}");
        let Some((key, text)) = argument.split_once('=') else {
            return Err(format!("{place}: expected KEY=VALUE without spaces, such as record_bytes=4KiB"));
        };
        let as_toml = |text: &str| Value::deserialize(ValueDeserializer::parse(text).ok()?).ok();
        let word = |text: &str| as_toml(text).unwrap_or_else(|| text.into());
        let value = match as_toml(text) {
            None if text.contains(',') => text.trim_matches(['[', ']']).split(',').map(str::trim).map(word).collect(),
            value => value.unwrap_or_else(|| text.into()),
        };
        Ok(Entry { key: key.trim().to_owned(), value, place })
    }

    /// Returns an entry for each key of a profile's table.
    pub fn of_table(table: &Map<String, Value>, place: &str) -> Vec<Entry> {
        table.iter().map(|(key, value)| Entry { key: key.clone(), value: value.clone(), place: place.into() }).collect()
    }

    pub(super) fn values(&self) -> &[Value] {
        values(&self.value)
    }
}

/// Returns the items of a list, or a single value as a list of one.
pub(super) fn values(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// Returns the place and the entries of each `[[case]]`, which follow those at the top of the file. A file without
/// such a table is one case.
pub(super) fn of_toml(file: &str, text: &str) -> Result<Vec<(String, Vec<Entry>)>, String> {
    let source = Source { file, text };
    let mut top = DeTable::parse(text).map_err(|error| source.error(&error))?.into_inner();
    let cases = top.remove(CASE);
    let shared = source.entries("", top)?;
    let Some(cases) = cases else { return Ok(vec![(format!("{file}:1"), shared)]) };

    let misused = format!("{}: begin each case with [[{CASE}]]", source.place(cases.span().start));
    let DeValue::Array(cases) = cases.into_inner() else { return Err(misused) };
    if cases.is_empty() {
        return Err(misused);
    }
    let of_case = |case: Spanned<DeValue<'_>>| {
        let place = source.place(case.span().start);
        let DeValue::Table(table) = case.into_inner() else { return Err(misused.clone()) };
        Ok((place, [shared.clone(), source.entries("", table)?].concat()))
    };
    cases.into_iter().map(of_case).collect()
}

struct Source<'a> {
    file: &'a str,
    text: &'a str,
}

impl Source<'_> {
    fn place(&self, position: usize) -> String {
        format!("{}:{}", self.file, self.text[..position].matches('\n').count() + 1)
    }

    fn error(&self, error: &toml::de::Error) -> String {
        let place = self.place(error.span().map_or(0, |span| span.start));
        let is_duplicate = error.message().starts_with("duplicate");
        let remedy = if is_duplicate { "Remove one" } else { "A word, or a number with a unit, needs quotes" };
        format!("{place}: invalid TOML: {}. {remedy}", error.message())
    }

    /// Returns the entries of a table in the order of the file, which is also the order of the sweeps.
    fn entries(&self, prefix: &str, table: DeTable<'_>) -> Result<Vec<Entry>, String> {
        let mut pairs: Vec<_> = table.into_iter().collect();
        pairs.sort_by_key(|(name, _)| name.span().start);

        let mut entries = Vec::new();
        for (name, value) in pairs {
            let key = format!("{prefix}{}", name.get_ref());
            if let DeValue::Table(inner) = value.get_ref() {
                entries.extend(self.entries(&format!("{key}."), inner.clone())?);
            } else {
                let value = Value::deserialize(ValueDeserializer::from(value)).map_err(|error| self.error(&error))?;
                entries.push(Entry { key, value, place: self.place(name.span().start) });
            }
        }
        Ok(entries)
    }
}
