//! Parses the arguments of the requests that are plain text.

use walrus_common::topic_settings::digits;
use walrus_common::types::{SeekTo, TopicSettings};

use super::command::RequestError;
use super::name::{as_name, leading_partition};
use super::verb::Verb;

/// Prefix of a `SEEK` target that is a time in milliseconds since the Unix epoch.
const TIME: &str = "time=";
/// Maximum length of a string in Kafka's protocol.
const GROUP_ID_BYTES_MAX: usize = i16::MAX as usize;

/// A cursor over the remaining arguments.
pub(super) struct Args<'a> {
    pub(super) verb: Verb,
    pub(super) rest: Option<&'a [u8]>,
}

impl<'a> Args<'a> {
    fn next(&mut self) -> Option<&'a [u8]> {
        let rest = self.rest?;
        let word_bytes = rest.iter().position(|&byte| byte == b' ').unwrap_or(rest.len());
        self.rest = rest.get(word_bytes + 1..);
        Some(&rest[..word_bytes])
    }

    pub(super) fn required(&mut self) -> Result<&'a [u8], RequestError> {
        self.next().ok_or(RequestError::Usage(self.verb))
    }

    /// Returns true if the next argument is `word` and false if there is none. Any other argument is an error.
    pub(super) fn optional_word(&mut self, word: &str) -> Result<bool, RequestError> {
        match self.next() {
            None => Ok(false),
            Some(found) if found == word.as_bytes() => Ok(true),
            Some(_) => Err(RequestError::Usage(self.verb)),
        }
    }

    /// Removes the last of several arguments if it is `word`, and returns whether it was.
    pub(super) fn strip_last_word(&mut self, word: &str) -> bool {
        let before = self.rest.and_then(|rest| rest.strip_suffix(word.as_bytes())?.strip_suffix(b" "));
        self.rest = before.or(self.rest);
        before.is_some()
    }

    pub(super) fn name(&mut self, what: &'static str) -> Result<&'a str, RequestError> {
        as_name(self.required()?).ok_or(RequestError::BadName { what })
    }

    /// Parses the name of a topic or of one of its partitions.
    pub(super) fn partition(&mut self) -> Result<&'a str, RequestError> {
        let name = leading_partition(self.required()?).filter(|(_, rest)| rest.is_empty());
        name.map(|(name, _)| name).ok_or(RequestError::BadName { what: "topic" })
    }

    pub(super) fn optional_name(&mut self, what: &'static str) -> Result<Option<&'a str>, RequestError> {
        if self.rest.is_none() { Ok(None) } else { self.name(what).map(Some) }
    }

    pub(super) fn number(&mut self, what: &'static str) -> Result<u64, RequestError> {
        let bad = RequestError::BadNumber { what, verb: self.verb };
        let word = std::str::from_utf8(self.required()?).map_err(|_| bad.clone())?;
        digits(word).ok_or(bad)
    }

    pub(super) fn optional_number(&mut self, what: &'static str) -> Result<Option<u64>, RequestError> {
        if self.rest.is_none() { Ok(None) } else { self.number(what).map(Some) }
    }

    pub(super) fn seek_to(&mut self) -> Result<SeekTo, RequestError> {
        match self.required()? {
            b"first" => Ok(SeekTo::First),
            b"last" => Ok(SeekTo::Last),
            word => {
                let word = std::str::from_utf8(word).unwrap_or_default();
                let to = match word.strip_prefix(TIME) {
                    Some(ms) => digits(ms).map(SeekTo::Time),
                    None => digits(word).map(SeekTo::Offset),
                };
                to.ok_or(RequestError::BadNumber { what: "the offset", verb: self.verb })
            }
        }
    }

    /// Parses the name of a partition, which must include its number.
    pub(super) fn numbered_partition(&mut self) -> Result<&'a str, RequestError> {
        Some(self.partition()?).filter(|name| name.contains('/')).ok_or(RequestError::Usage(self.verb))
    }

    /// Parses the rest of the request as the id of a Kafka group, which may contain any character.
    pub(super) fn group_id(&mut self) -> Result<&'a str, RequestError> {
        let id = self.rest.take().filter(|id| (1..=GROUP_ID_BYTES_MAX).contains(&id.len()));
        id.and_then(|id| std::str::from_utf8(id).ok()).ok_or(RequestError::Usage(self.verb))
    }

    pub(super) fn settings(&mut self) -> Result<TopicSettings, RequestError> {
        let mut settings = TopicSettings::default();
        while let Some(word) = self.next() {
            settings.set(&String::from_utf8_lossy(word))?;
        }
        Ok(settings)
    }

    pub(super) fn end(&self) -> Result<(), RequestError> {
        if self.rest.is_none() { Ok(()) } else { Err(RequestError::Usage(self.verb)) }
    }
}
