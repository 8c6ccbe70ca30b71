//! Selects records by their contents, for `walrus-cli consume` and the console's search.

use memchr::memmem::Finder;

use super::RecordView;

/// Maximum number of bytes that a [`Matcher`] copies at once.
const WINDOW_BYTES: usize = 16 << 10;

/// Conditions that a record must all meet. The default has none.
#[derive(Debug, Clone, Default)]
pub struct Filter {
    key: Option<Vec<u8>>,
    text: Option<Finder<'static>>,
}

impl Filter {
    /// Selects the records whose key equals `key`, and that contain `text` in their key, their value, or the name or
    /// value of a header. A null key equals no key, and an empty `text` is no condition.
    pub fn new(key: Option<&[u8]>, text: Option<&[u8]>) -> Self {
        let text = text.filter(|text| !text.is_empty()).map(|text| Finder::new(text).into_owned());
        Filter { key: key.map(Vec::from), text }
    }

    /// Returns true if the record meets the conditions.
    #[inline]
    pub fn matches(&self, record: &RecordView<'_>) -> bool {
        self.key.as_deref().is_none_or(|key| record.key == Some(key)) && self.has_text(record)
    }

    /// Returns the conditions that the record's bytes meet.
    pub fn check(&self, record: &RecordView<'_>) -> Met {
        Met { key: self.key.as_deref().is_none_or(|key| record.key == Some(key)), text: self.has_text(record) }
    }

    /// Returns true if each condition is met by the record's bytes or by the JSON of its key and value. A key that is
    /// a JSON string also equals that string without its quotes.
    pub fn matches_decoded(&self, bytes: Met, key_json: Option<&str>, value_json: Option<&str>) -> bool {
        let unquoted = key_json.and_then(|json| json.strip_prefix('"')?.strip_suffix('"'));
        let is_key = |json: &str| self.key.as_deref() == Some(json.as_bytes());
        let has_text = |json: &str| self.text.as_ref().is_some_and(|text| text.find(json.as_bytes()).is_some());
        (bytes.key || key_json.into_iter().chain(unquoted).any(is_key))
            && (bytes.text || key_json.into_iter().chain(value_json).any(has_text))
    }

    #[inline]
    fn has_text(&self, record: &RecordView<'_>) -> bool {
        let contains = |text: &Finder<'_>| {
            let headers = record.headers.pairs().flat_map(|(name, value)| [Some(name), value]);
            [record.key, record.value].into_iter().chain(headers).flatten().any(|field| text.find(field).is_some())
        };
        self.text.as_ref().is_none_or(contains)
    }
}

/// Which conditions of a [`Filter`] a record meets. One that the filter does not have is met.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Met {
    key: bool,
    text: bool,
}

impl Met {
    pub fn is_all(self) -> bool {
        self.key && self.text
    }
}

/// Applies a [`Filter`] to records that arrive in pieces, so that a record of any size needs bounded memory.
#[derive(Debug)]
pub(super) struct Matcher {
    filter: Filter,
    /// Length of the part of the key that has arrived. `None` once it differs from the filter's.
    key_bytes: Option<usize>,
    has_text: bool,
    /// The end of the current field so far, in which a match may have begun.
    window: Vec<u8>,
}

impl Matcher {
    pub(super) fn new(filter: Filter) -> Self {
        Matcher { filter, key_bytes: None, has_text: false, window: Vec::new() }
    }

    pub(super) fn begin_record(&mut self) {
        self.key_bytes = Some(0);
        self.has_text = self.filter.text.is_none();
    }

    pub(super) fn begin_field(&mut self) {
        self.window.clear();
    }

    /// Adds the next piece of the key.
    pub(super) fn push_key(&mut self, piece: &[u8]) {
        if let Some(key) = &self.filter.key
            && let Some(seen) = self.key_bytes
        {
            self.key_bytes = key[seen..].starts_with(piece).then_some(seen + piece.len());
        }
        self.push(piece);
    }

    /// Adds the next piece of any other field.
    pub(super) fn push(&mut self, piece: &[u8]) {
        let Some(text) = &self.filter.text else { return };
        for part in piece.chunks(WINDOW_BYTES) {
            if self.has_text {
                return;
            }
            self.window.drain(..self.window.len().saturating_sub(text.needle().len() - 1));
            self.window.extend_from_slice(part);
            self.has_text = text.find(&self.window).is_some();
        }
    }

    /// Returns true if further fields could change the result.
    pub(super) fn needs_more(&self) -> bool {
        !self.has_text
    }

    /// Returns the result for the current record. `has_key` is false if its key is null.
    pub(super) fn met(&self, has_key: bool) -> Met {
        let key = self.filter.key.as_ref().is_none_or(|key| has_key && self.key_bytes == Some(key.len()));
        Met { key, text: self.has_text }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_result_does_not_depend_on_how_a_record_is_split() {
        let fields = [None, Some(""), Some("a"), Some("ab"), Some("aab"), Some("abab"), Some("baaab")];
        let fields = fields.map(|field| field.map(str::as_bytes));
        let pairs = || fields.into_iter().flat_map(move |first| fields.map(|second| (first, second)));
        for filter in pairs().map(|(key, text)| Filter::new(key, text)) {
            let mut matcher = Matcher::new(filter.clone());
            for (key, value) in pairs() {
                let record = RecordView { key, value, ..RecordView::default() };
                for piece_bytes in 1..=5 {
                    matcher.begin_record();
                    matcher.begin_field();
                    key.unwrap_or_default().chunks(piece_bytes).for_each(|piece| matcher.push_key(piece));
                    matcher.begin_field();
                    value.unwrap_or_default().chunks(piece_bytes).for_each(|piece| matcher.push(piece));
                    assert_eq!(matcher.met(key.is_some()), filter.check(&record), "{filter:?} {record:?}");
                    assert_eq!(filter.check(&record).is_all(), filter.matches(&record));
                }
            }
        }
    }
}
