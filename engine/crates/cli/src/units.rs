//! Parses and formats durations, sizes, times and `NAME=VALUE` pairs. The parsers are clap value parsers.

use std::time::Duration;

use byte_unit::Byte;
use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, SecondsFormat, Utc};

use crate::output::count;

/// Splits `NAME=VALUE` at the first `=`.
pub(crate) fn name_and_value(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(name, value)| (name.into(), value.into())).ok_or("expected NAME=VALUE")
}

/// Parses a duration such as `500ms`, `15m`, `7d` or `1h30m`.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    // To humantime, `5M` means five months.
    let duration = humantime::parse_duration(text).ok().filter(|_| !text.contains('M'));
    duration.ok_or_else(|| "expected a duration with a unit, such as 500ms, 15m (minutes) or 7d".into())
}

/// Parses a size in bytes such as `4096`, `500MB` (powers of 1,000) or `10GiB` (powers of 1,024).
pub(crate) fn size(text: &str) -> Result<u64, String> {
    // Ignoring case makes `10mb` megabytes instead of megabits.
    let bytes = Byte::parse_str(text, true).ok().and_then(Byte::as_u64_checked);
    bytes.ok_or_else(|| "expected a size such as 4096, 500MB or 10GiB".into())
}

/// Parses an ISO 8601 time (UTC unless it has an offset), Unix milliseconds, or a duration before now, and returns
/// Unix milliseconds. The result is never negative, because Kafka gives negative timestamps special meanings.
pub(crate) fn instant(text: &str) -> Result<i64, String> {
    let ago = || duration(text.trim_end_matches("ago").trim_end()).ok();
    let millis = if text.bytes().all(|byte| byte.is_ascii_digit()) {
        text.parse().ok()
    } else {
        iso_time(text).or_else(|| Some(now_ms() - i64::try_from(ago()?.as_millis()).unwrap_or(i64::MAX)))
    };
    millis.map(|millis| millis.max(0)).ok_or_else(|| {
        "expected a time such as 2026-03-01T12:00:00Z, 2026-03-01, Unix milliseconds, or 15m for 15 minutes ago".into()
    })
}

fn iso_time(text: &str) -> Option<i64> {
    let text = text.replacen(' ', "T", 1);
    ["%Y-%m-%dT%H:%M:%S%.f", "%Y-%m-%dT%H:%M"]
        .into_iter()
        .find_map(|format| {
            let zoned = DateTime::parse_from_str(&text, &format!("{format}%#z")).map(|time| time.naive_utc());
            zoned.or_else(|_| NaiveDateTime::parse_from_str(&text, format)).ok()
        })
        .or_else(|| Some(text.parse::<NaiveDate>().ok()?.and_time(NaiveTime::MIN)))
        .map(|time| time.and_utc().timestamp_millis())
}

/// Returns the current time in Unix milliseconds.
pub(crate) fn now_ms() -> i64 {
    Utc::now().timestamp_millis()
}

/// Formats a size: `512 B`, `1.5 KiB`, `10.0 GiB`.
pub(crate) fn show_size(bytes: u64) -> String {
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    format!("{:.1}", Byte::from_u64(bytes).get_appropriate_unit(byte_unit::UnitType::Binary))
}

/// Formats a duration exactly, to the millisecond, in a form that [`duration`] accepts: `7d`, `1h30m`, `250ms`.
pub(crate) fn show_duration(duration: Duration) -> String {
    // humantime would print 90 days as months of 30.44 days.
    const UNITS: [(&str, u128); 5] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];
    let mut text = String::new();
    let mut rest = duration.as_millis();
    for (unit, millis) in UNITS {
        if rest >= millis {
            text += &format!("{}{unit}", rest / millis);
            rest %= millis;
        }
    }
    if text.is_empty() { "0s".into() } else { text }
}

/// Spells out a duration in milliseconds: `6 minutes`, `1 day 12 hours`.
pub(crate) fn spell_ms(millis: u64) -> String {
    const UNITS: [(&str, u64); 5] =
        [("day", 86_400_000), ("hour", 3_600_000), ("minute", 60_000), ("second", 1_000), ("millisecond", 1)];
    let mut parts = Vec::new();
    let mut rest = millis;
    for (unit, length) in UNITS {
        if rest >= length {
            parts.push(count(rest / length, unit));
            rest %= length;
        }
    }
    if parts.is_empty() { count(0, "second") } else { parts.join(" ") }
}

/// Formats an age in milliseconds with at most two units: `42s`, `5m10s`, `3h20m`, `7d2h`.
pub(crate) fn show_age(millis: u64) -> String {
    let unit = match millis {
        0..3_600_000 => 1000,
        3_600_000..86_400_000 => 60_000,
        _ => 3_600_000,
    };
    show_duration(Duration::from_millis(millis - millis % unit))
}

/// Formats Unix milliseconds in UTC: `2026-03-01T12:00:00.000Z`. A time outside the calendar stays a number.
pub(crate) fn show_time(millis: i64) -> String {
    DateTime::from_timestamp_millis(millis)
        .map_or_else(|| millis.to_string(), |time| time.to_rfc3339_opts(SecondsFormat::Millis, true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_parsed_in_every_documented_form() {
        for text in ["2026-03-01", "2026-03-01T00:00:00Z", "2026-03-01 00:00", "2026-03-01T02:00:00.000+02:00"] {
            assert_eq!(instant(text).map(show_time).as_deref(), Ok("2026-03-01T00:00:00.000Z"), "{text}");
        }
        assert_eq!(instant("1234"), Ok(1234));
        assert_eq!(instant("1000years"), Ok(0));
        assert!(instant("15m").is_ok_and(|millis| (900_000..960_000).contains(&(now_ms() - millis))));
        assert!(instant("").is_err() && instant("yesterday").is_err());
    }

    #[test]
    fn an_age_is_rounded_down_to_two_units() {
        assert_eq!([42_999, 12_059_000, 614_000_000].map(show_age), ["42s", "3h20m", "7d2h"]);
    }

    #[test]
    fn sizes_and_durations_round_trip() {
        assert_eq!(["4096", "10mb", "10GiB"].map(size), [4096, 10_000_000, 10 << 30].map(Ok));
        assert_eq!([512, 1536].map(show_size), ["512 B", "1.5 KiB"]);
        for text in ["90d", "1h30m", "250ms", "0s"] {
            assert_eq!(duration(text).map(show_duration).as_deref(), Ok(text));
        }
        assert!(duration("15").is_err() && duration("15M").is_err());
    }
}
