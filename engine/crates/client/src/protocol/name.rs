//! Validation of topic and group names, which match `[A-Za-z0-9._-]{1,249}`. A partition is named by its topic and
//! number: `orders/3`.

/// Maximum length of a name in bytes.
pub const MAX_NAME_BYTES: usize = 249;

/// Maximum number of digits in a partition number.
const PARTITION_DIGITS_MAX: usize = 5;

/// Which bytes are valid in a name. A lookup table, because every `PUT` is checked.
static NAME_BYTE: [bool; 256] = name_bytes();

const fn name_bytes() -> [bool; 256] {
    let mut table = [false; 256];
    let mut byte = 0;
    while byte < 256 {
        let value = byte as u8;
        table[byte] = value.is_ascii_alphanumeric() || matches!(value, b'.' | b'_' | b'-');
        byte += 1;
    }
    table
}

/// Returns true if `name` is a valid topic or group name.
#[inline]
pub fn valid_name(name: &[u8]) -> bool {
    name_end(name) == name.len() && (1..=MAX_NAME_BYTES).contains(&name.len())
}

/// Returns true if `name` is a valid topic or partition name.
pub fn valid_partition(name: &[u8]) -> bool {
    leading_partition(name).is_some_and(|(_, rest)| rest.is_empty())
}

/// Returns the name as a string if it is valid.
pub(super) fn as_name(name: &[u8]) -> Option<&str> {
    if valid_name(name) { std::str::from_utf8(name).ok() } else { None }
}

/// Splits `bytes` into a leading topic or partition name and the rest. Scans only once, because every `PUT` is checked.
#[inline]
pub(super) fn leading_partition(bytes: &[u8]) -> Option<(&str, &[u8])> {
    let mut end = name_end(bytes);
    if !(1..=MAX_NAME_BYTES).contains(&end) {
        return None;
    }
    if bytes.get(end) == Some(&b'/') {
        end += 1 + partition_end(&bytes[end + 1..])?;
    }
    let (name, rest) = bytes.split_at(end);
    std::str::from_utf8(name).ok().map(|name| (name, rest))
}

/// Returns the length of the leading partition number, if it is valid.
#[cold]
fn partition_end(bytes: &[u8]) -> Option<usize> {
    let digits = bytes.iter().take_while(|byte| byte.is_ascii_digit()).count();
    (1..=PARTITION_DIGITS_MAX).contains(&digits).then_some(digits)
}

/// Returns the number of leading bytes that are valid in a name.
#[inline]
fn name_end(bytes: &[u8]) -> usize {
    bytes.iter().position(|&byte| !NAME_BYTE[usize::from(byte)]).unwrap_or(bytes.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_what_the_protocol_says() {
        for good in ["a", "logs", "Logs-2026.11_x", &"x".repeat(249)] {
            assert!(valid_name(good.as_bytes()), "{good}");
        }
        for bad in ["", "a b", "a/b", "a\n", "ä", "a=b", &"x".repeat(250)] {
            assert!(!valid_name(bad.as_bytes()), "{bad}");
        }
        for (name, is_partition) in
            [("a", true), ("a/0", true), ("a/12", true), ("a/", false), ("a/b", false), ("/1", false)]
        {
            assert_eq!(valid_partition(name.as_bytes()), is_partition, "{name}");
        }
    }
}
