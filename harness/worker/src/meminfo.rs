//! Reads `/proc/meminfo`.

/// Returns a field in bytes, or 0 if this system lacks it.
pub fn bytes(name: &str) -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.and_then(|value| value.split_whitespace().next()?.parse::<u64>().ok()).unwrap_or(0) * 1024
}

/// Returns the bytes in the page cache that have not reached the device yet.
pub fn dirty_bytes() -> u64 {
    bytes("Dirty") + bytes("Writeback")
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_found_only_by_its_whole_name() {
        assert!((1 << 28..1 << 48).contains(&bytes("MemTotal")));
        assert_eq!(bytes("Mem"), 0);
    }
}
