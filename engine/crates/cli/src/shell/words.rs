//! Splits a shell line into words, following POSIX quoting rules.

/// A quote that was never closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OpenQuote(pub(crate) char);

/// Splits a line: `a 'b c' "d \" e" f\ g` → `a`, `b c`, `d " e`, `f g`.
///
/// Inside `'…'` nothing is special. Inside `"…"` a backslash escapes only `"` and `\`. Variables and wildcards are not
/// expanded. A word that is a JSON object or array is taken verbatim, with its quotes and spaces.
pub(crate) fn split(line: &str) -> Result<Vec<String>, OpenQuote> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut chars = line.chars();
    loop {
        if word.is_none()
            && let Some((json, rest)) = split_json(chars.as_str())
        {
            words.push(json.to_owned());
            chars = rest.chars();
        }
        let Some(char) = chars.next() else { break };
        match char {
            '\'' => single(&mut chars, word.get_or_insert_default())?,
            '"' => double(&mut chars, word.get_or_insert_default())?,
            '\\' => word.get_or_insert_default().push(chars.next().unwrap_or('\\')),
            space if space.is_whitespace() => words.extend(word.take()),
            other => word.get_or_insert_default().push(other),
        }
    }
    words.extend(word);
    Ok(words)
}

/// Splits off the JSON object or array with which `text` starts, if it is a whole word.
fn split_json(text: &str) -> Option<(&str, &str)> {
    if !text.starts_with(['{', '[']) {
        return None;
    }
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<serde::de::IgnoredAny>();
    values.next()?.ok()?;
    Some(text.split_at(values.byte_offset())).filter(|(_, rest)| rest.chars().next().is_none_or(char::is_whitespace))
}

fn single(chars: &mut std::str::Chars<'_>, word: &mut String) -> Result<(), OpenQuote> {
    for char in chars {
        match char {
            '\'' => return Ok(()),
            other => word.push(other),
        }
    }
    Err(OpenQuote('\''))
}

fn double(chars: &mut std::str::Chars<'_>, word: &mut String) -> Result<(), OpenQuote> {
    while let Some(char) = chars.next() {
        match char {
            '"' => return Ok(()),
            '\\' => match chars.next() {
                Some(escaped @ ('"' | '\\')) => word.push(escaped),
                Some(other) => word.extend(['\\', other]),
                None => break,
            },
            other => word.push(other),
        }
    }
    Err(OpenQuote('"'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_and_quotes() {
        let words = |line| split(line).expect("closed quotes");
        assert_eq!(words(r#"PUT logs "hello world""#), ["PUT", "logs", "hello world"]);
        assert_eq!(words(r#" a  'b "c"' d\ e "f \" \n" "#), ["a", r#"b "c""#, "d e", r#"f " \n"#]);
        assert_eq!(words(r#"it"'"s '' """#), ["it's", "", ""]);
        assert_eq!(words("tail\\"), ["tail\\"]);
        assert_eq!(words(r#"a {"b":  "it's\n"} [1, 2] [x "y"]"#), ["a", r#"{"b":  "it's\n"}"#, "[1, 2]", "[x", "y]"]);
        assert!(words("  ").is_empty());
        assert_eq!(split("a 'b"), Err(OpenQuote('\'')));
        assert_eq!(split("a \"b\\"), Err(OpenQuote('"')));
    }
}
