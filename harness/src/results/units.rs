//! Formats numbers, latencies and sizes for charts, tables and the terminal.

/// Formats a number with an SI prefix: `1.62 M`, `640 k`, `81.3 k`, `412`, `0.83`.
pub fn human(value: f64) -> String {
    // Round before choosing the prefix, so that 999,700 becomes 1 M and not 1000 k.
    let value = rounded(value);
    let (scaled, unit) = match value.abs() {
        v if v >= 1e9 => (value / 1e9, " G"),
        v if v >= 1e6 => (value / 1e6, " M"),
        v if v >= 1e3 => (value / 1e3, " k"),
        _ => (value, ""),
    };
    format!("{}{unit}", three_digits(scaled))
}

/// Formats a number with at most three significant digits and no trailing zeros: `3.4`, `12`, `0.83`.
pub fn three_digits(value: f64) -> String {
    let value = rounded(value);
    let decimals = match value.abs() {
        v if v >= 100.0 || v == 0.0 => 0,
        v if v >= 10.0 => 1,
        v if v >= 1.0 => 2,
        v if v >= 0.1 => 3,
        v if v >= 0.01 => 4,
        _ => 6,
    };
    let text = format!("{value:.decimals$}");
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.').to_owned() } else { text }
}

/// Like [`three_digits`], with thousands separators: `1,620,000`.
pub fn thousands(value: f64) -> String {
    with_separators(three_digits(value))
}

/// Formats a whole number with all its digits: `1,024`.
pub fn exact(value: u64) -> String {
    with_separators(value.to_string())
}

/// Formats bytes in the largest binary unit that divides them: `64 KiB`, `1,040 B`.
pub fn exact_bytes(bytes: u64) -> String {
    let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
    let (shift, unit) =
        units.into_iter().find(|(shift, _)| bytes > 0 && bytes.trailing_zeros() >= *shift).unwrap_or((0, "B"));
    format!("{} {unit}", exact(bytes >> shift))
}

/// Formats the speed of a device with all its digits: `20 MB/s`.
pub fn speed(bytes_per_s: u64) -> String {
    format!("{} MB/s", bytes_per_s as f64 / 1e6)
}

fn with_separators(mut text: String) -> String {
    let digits = text.find('.').unwrap_or(text.len());
    for place in (1..digits).rev().skip(2).step_by(3) {
        text.insert(place, ',');
    }
    text
}

/// Formats a duration in seconds: `85.6 ms`, `4.58 s`.
pub fn seconds(value: f64) -> String {
    human_us(value * 1e6)
}

/// Rounds to three significant digits.
pub fn rounded(value: f64) -> f64 {
    if value == 0.0 || !value.is_finite() {
        return value;
    }
    let magnitude = value.abs().log10().floor() as i32;
    let factor = 10f64.powi(2 - magnitude);
    (value * factor).round() / factor
}

/// Formats microseconds with a suitable unit: `840 µs`, `3.2 ms`, `1.5 s`.
pub fn human_us(us: f64) -> String {
    match us {
        v if v >= 1e6 => format!("{} s", three_digits(v / 1e6)),
        v if v >= 1e3 => format!("{} ms", three_digits(v / 1e3)),
        v => format!("{} µs", three_digits(v)),
    }
}

/// Formats bytes with a binary unit: `16 B`, `1 KiB`, `1 MiB`.
pub fn human_bytes(bytes: f64) -> String {
    const KIB: f64 = 1024.0;
    match bytes {
        v if v >= KIB * KIB * KIB => format!("{} GiB", three_digits(v / KIB / KIB / KIB)),
        v if v >= KIB * KIB => format!("{} MiB", three_digits(v / KIB / KIB)),
        v if v >= KIB => format!("{} KiB", three_digits(v / KIB)),
        v => format!("{} B", three_digits(v)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_formatted_with_three_digits_and_a_unit() {
        for (value, text) in [
            (1_623_400.0, "1.62 M"),
            (999_700.0, "1 M"),
            (640_000.0, "640 k"),
            (81_250.0, "81.3 k"),
            (412.4, "412"),
            (0.0, "0"),
            (0.834, "0.834"),
            (0.05, "0.05"),
        ] {
            assert_eq!(human(value), text);
        }
        assert_eq!(
            [17.74, 646.0, 1_704.0, 831_400.0, 2_384_000.0].map(thousands),
            ["17.7", "646", "1,700", "831,000", "2,380,000"]
        );
        assert_eq!(human_us(840.0), "840 µs");
        assert_eq!(human_us(3_210.0), "3.21 ms");
        assert_eq!(human_bytes(16.0), "16 B");
        assert_eq!(human_bytes(1_048_576.0), "1 MiB");
    }
}
