//! The syntax of `consume --format`, which follows kcat and rpk.

/// A format for records. It ends with a newline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Template(Vec<Piece>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Piece {
    Literal(char),
    Topic,
    Partition,
    Offset,
    Timestamp,
    Key,
    Value,
    Headers,
}

const EXPECTED: &str = "expected text with %t, %p, %o, %T, %k, %v, %h, %%, \\n, \\t or \\\\, such as '%k %v'";

impl Template {
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let mut pieces = Vec::new();
        let mut letters = text.chars();
        while let Some(letter) = letters.next() {
            if !matches!(letter, '%' | '\\') {
                pieces.push(Piece::Literal(letter));
                continue;
            }
            pieces.push(match (letter, letters.next().ok_or(EXPECTED)?) {
                ('%', 't') => Piece::Topic,
                ('%', 'p') => Piece::Partition,
                ('%', 'o') => Piece::Offset,
                ('%', 'T') => Piece::Timestamp,
                ('%', 'k') => Piece::Key,
                ('%', 'v' | 's') => Piece::Value,
                ('%', 'h') => Piece::Headers,
                ('%', '%') | ('\\', '\\') => Piece::Literal(letter),
                ('\\', 'n') => Piece::Literal('\n'),
                ('\\', 't') => Piece::Literal('\t'),
                _ => return Err(EXPECTED),
            });
        }
        // A word such as `avro` is meant as the name of a format, and rpk's `%v{hex}` as a modifier.
        let is_field = |piece: &Piece| !matches!(piece, Piece::Literal(_));
        let has_modifier = pieces.windows(2).any(|pair| is_field(&pair[0]) && pair[1] == Piece::Literal('{'));
        if has_modifier || !pieces.iter().any(is_field) {
            return Err(EXPECTED);
        }
        if pieces.last() != Some(&Piece::Literal('\n')) {
            pieces.push(Piece::Literal('\n'));
        }
        Ok(Template(pieces))
    }

    pub(super) fn pieces(&self) -> &[Piece] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_format_ends_with_one_newline_and_has_only_known_fields() {
        assert_eq!(Template::parse("%k %v"), Template::parse("%k %s\\n"));
        for text in ["avro", "%x", "%v%", "%v\\q", "%v{hex}", ""] {
            assert_eq!(Template::parse(text), Err(EXPECTED), "{text}");
        }
    }
}
