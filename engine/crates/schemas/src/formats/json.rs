//! Writes one line of JSON, within a limit on its size and depth.

use std::fmt::{self, Write};

use apache_avro::BigDecimal;
use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use num_bigint::BigInt;
use serde::de::IgnoredAny;

use super::{DEPTH_MAX, TOO_DEEP, TOO_LARGE};

/// Maximum size of a decimal's digits in binary, and its maximum scale. Printing one takes quadratic time.
const DECIMAL_MAX: usize = 512;

pub(super) struct Json {
    text: String,
    bytes_max: usize,
    depth: usize,
}

impl Write for Json {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if self.text.len() + text.len() > self.bytes_max {
            return Err(fmt::Error);
        }
        self.text.push_str(text);
        Ok(())
    }
}

impl Json {
    pub(super) fn new(bytes_max: usize) -> Self {
        Json { text: String::new(), bytes_max, depth: 0 }
    }

    /// Returns the number of open objects and arrays.
    pub(super) fn depth(&self) -> usize {
        self.depth
    }

    pub(super) fn finish(self) -> String {
        assert_eq!(self.depth, 0, "every object and array is closed");
        self.text
    }

    /// Writes text that needs no escaping.
    pub(super) fn raw(&mut self, text: impl fmt::Display) -> Result<(), String> {
        write!(self, "{text}").map_err(|_| TOO_LARGE.into())
    }

    /// Writes a string that needs no escaping.
    pub(super) fn quoted(&mut self, text: impl fmt::Display) -> Result<(), String> {
        self.raw(format_args!("\"{text}\""))
    }

    pub(super) fn open(&mut self, bracket: char) -> Result<(), String> {
        self.depth += 1;
        if self.depth > DEPTH_MAX { Err(TOO_DEEP.into()) } else { self.raw(bracket) }
    }

    pub(super) fn close(&mut self, bracket: char) -> Result<(), String> {
        self.depth -= 1;
        self.raw(bracket)
    }

    /// Begins the next item of an array.
    pub(super) fn item(&mut self) -> Result<(), String> {
        if self.text.ends_with(['[', '{']) { Ok(()) } else { self.raw(',') }
    }

    /// Begins the next member of an object.
    pub(super) fn member(&mut self, name: &str) -> Result<(), String> {
        self.item()?;
        self.string(name)?;
        self.raw(':')
    }

    pub(super) fn string(&mut self, text: &str) -> Result<(), String> {
        self.raw('"')?;
        let mut start = 0;
        for (index, special) in text.match_indices(|letter: char| is_control(letter) || matches!(letter, '"' | '\\')) {
            self.raw(&text[start..index])?;
            special.chars().try_for_each(|letter| self.escape(letter))?;
            start = index + special.len();
        }
        self.raw(format_args!("{}\"", &text[start..]))
    }

    fn escape(&mut self, letter: char) -> Result<(), String> {
        match letter {
            '"' | '\\' | '\n' | '\r' | '\t' => self.raw(letter.escape_default()),
            _ => self.raw(format_args!("\\u{:04x}", u32::from(letter))),
        }
    }

    pub(super) fn bytes(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.quoted(Base64Display::new(bytes, &STANDARD))
    }

    /// Writes a number, or a string for those that JSON lacks.
    pub(super) fn float(&mut self, number: impl Into<f64> + fmt::Debug + Copy) -> Result<(), String> {
        let wide: f64 = number.into();
        if wide.is_finite() {
            self.raw(format_args!("{number:?}"))
        } else if wide.is_nan() {
            self.quoted("NaN")
        } else {
            self.quoted(if wide > 0.0 { "Infinity" } else { "-Infinity" })
        }
    }

    /// Writes `unscaled`, a big-endian two's complement, divided by ten to the power of `scale`. It is a string,
    /// because most readers of JSON would round a number.
    pub(super) fn decimal(&mut self, unscaled: &[u8], scale: i64) -> Result<(), String> {
        if unscaled.len() > DECIMAL_MAX || scale.unsigned_abs() > DECIMAL_MAX as u64 {
            return Err("it has a decimal with too many digits".into());
        }
        self.quoted(BigDecimal::new(BigInt::from_signed_bytes_be(unscaled), scale).to_plain_string())
    }

    /// Copies a JSON document without its white space. Numbers and the order of members stay as they are. Strings
    /// are written as for the other formats, so that a search does not depend on what the serializer escapes.
    pub(super) fn copy(&mut self, document: &str) -> Result<(), String> {
        let invalid = |error: serde_json::Error| format!("it is not JSON: {error}");
        serde_json::from_str::<IgnoredAny>(document).map_err(invalid)?;
        let mut rest = document;
        while let Some(letter) = rest.chars().next() {
            let mut bytes = letter.len_utf8();
            match letter {
                '[' | '{' => self.open(letter)?,
                ']' | '}' => self.close(letter)?,
                '"' => {
                    let mut strings = serde_json::Deserializer::from_str(rest).into_iter::<String>();
                    self.string(&strings.next().expect("a string begins here").map_err(invalid)?)?;
                    bytes = strings.byte_offset();
                }
                _ if letter.is_whitespace() => {}
                _ => self.write_char(letter).map_err(|_| TOO_LARGE)?,
            }
            rest = &rest[bytes..];
        }
        Ok(())
    }
}

/// JSON allows the control characters from U+007F on, and those that reorder text, but a terminal would obey them.
fn is_control(letter: char) -> bool {
    letter.is_control() || matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
