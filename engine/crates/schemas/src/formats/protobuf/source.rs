//! Reduces `.proto` text to what decides how data is read, and measures it before the parser sees it.
//!
//! The parser's memory is not linear in the size of its input. It is given a new text, and not the checked one, so that
//! the two cannot disagree about where a comment or a string ends.

use crate::formats::{NAME_BYTES_MAX, TOO_COMPLEX, TOO_LONG};

/// Maximum sum of the costs of a file's tokens. One costs [`TOKEN_COST`] plus its depth, because the parser keeps the
/// path to each.
const COST_MAX: usize = 1_600_000;
const TOKEN_COST: usize = 16;

/// Returns `text` without comments, lists of options, and strings other than plain names and paths.
pub(super) fn reduce(mut text: &str) -> Result<String, String> {
    let mut reduced = String::new();
    let mut cost = 0;
    let mut braces = 0_usize;
    let mut brackets = 0_usize;
    // The length of the current name with all its parts.
    let mut name_bytes = 0;
    let mut is_after_dot = false;

    while !text.is_empty() {
        let (token, rest) = text.split_at(token_bytes(text)?);
        text = rest;
        match token.as_bytes()[0] {
            b'[' => {
                brackets += 1;
                // Otherwise the words on both sides would become one.
                reduced.push(' ');
            }
            b']' => brackets = brackets.checked_sub(1).ok_or("it has a `]` without a `[`")?,
            _ if brackets > 0 => {}
            b'/' | b'#' | b' ' | b'\t'..=b'\r' => reduced.push(' '),
            first => {
                braces = (braces + usize::from(first == b'{')).saturating_sub(usize::from(first == b'}'));
                cost += TOKEN_COST + braces;
                let is_name = first == b'.' || is_word(first);
                let continues = first == b'.' || is_after_dot;
                name_bytes = usize::from(is_name) * (token.len() + usize::from(continues) * name_bytes);
                is_after_dot = first == b'.';
                if cost > COST_MAX {
                    return Err(TOO_COMPLEX.into());
                }
                if name_bytes > NAME_BYTES_MAX {
                    return Err(TOO_LONG.into());
                }
                reduced.push_str(if matches!(first, b'"' | b'\'') && !is_plain(token) { "\"\"" } else { token });
            }
        }
    }
    Ok(reduced)
}

/// Returns the length of the comment, string, word or single character with which `text` begins.
fn token_bytes(text: &str) -> Result<usize, &'static str> {
    match text.as_bytes() {
        [b'#', ..] | [b'/', b'/', ..] => Ok(text.find('\n').unwrap_or(text.len())),
        [b'/', b'*', ..] => text[2..].find("*/").map(|end| end + 4).ok_or("it has a comment without an end"),
        [quote @ (b'"' | b'\''), rest @ ..] => {
            let mut is_escaped = false;
            let end = rest.iter().position(|byte| {
                let ends = byte == quote && !is_escaped;
                is_escaped = *byte == b'\\' && !is_escaped;
                ends
            });
            end.map(|end| end + 2).ok_or("it has a string without an end")
        }
        [first, ..] if is_word(*first) => Ok(text.bytes().take_while(|byte| is_word(*byte)).count()),
        _ => Ok(text.chars().next().map_or(0, char::len_utf8)),
    }
}

fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

fn is_plain(quoted: &str) -> bool {
    quoted[1..quoted.len() - 1].bytes().all(|byte| is_word(byte) || b"./-".contains(&byte))
}
