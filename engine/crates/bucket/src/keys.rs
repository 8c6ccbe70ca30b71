//! The names of the objects in a partition's folder.

use std::fmt;

use walrus_metadata::state::Attempt;

/// Names an object by the attempt that has written it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectName {
    Manifest(Attempt),
    /// A segment, with its number in the partition.
    Segment(Attempt, u64),
}

impl ObjectName {
    pub fn attempt(self) -> Attempt {
        let (ObjectName::Manifest(attempt) | ObjectName::Segment(attempt, _)) = self;
        attempt
    }

    /// Returns `None` unless Walrus would write exactly this name.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(['-', '.']);
        let attempt = Attempt { version: parts.next()?.parse().ok()?, nonce: parse_hex(parts.next()?)? };
        let name = match parts.next()? {
            "manifest" => ObjectName::Manifest(attempt),
            number => ObjectName::Segment(attempt, number.parse().ok()?),
        };
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Attempt { version, nonce } = self.attempt();
        match self {
            ObjectName::Manifest(_) => write!(f, "{version:010}-{nonce:016x}.manifest"),
            ObjectName::Segment(_, number) => write!(f, "{version:010}-{nonce:016x}-{number:010}.seg"),
        }
    }
}

/// Parses exactly 16 hexadecimal digits.
pub(crate) fn parse_hex(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok().filter(|value| format!("{value:016x}") == text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_that_walrus_writes_are_parsed() {
        let attempt = Attempt { version: 12, nonce: 0xab };
        let parse = ObjectName::parse;
        assert_eq!(parse("0000000012-00000000000000ab.manifest"), Some(ObjectName::Manifest(attempt)));
        assert_eq!(parse("0000000012-00000000000000ab-0000000007.seg"), Some(ObjectName::Segment(attempt, 7)));
        for other in ["0000000012-00000000000000ab.manifest.bak", "12-00000000000000ab.manifest", "notes.txt", ""] {
            assert_eq!(parse(other), None, "{other}");
        }
    }
}
