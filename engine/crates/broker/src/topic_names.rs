//! The names that Kafka does not allow for a new topic. Walrus has no need for these rules, but follows them so that
//! the same topics can exist in both.

use std::collections::BTreeMap;
use std::ops::Bound;

use walrus_context::error::{BrokerError, ErrorKind};

/// The name under which Kafka stores its metadata.
const METADATA_TOPIC: &str = "__cluster_metadata";
/// The characters that Kafka's metrics do not distinguish.
const SEPARATORS: [char; 2] = ['.', '_'];

/// Fails if `name` is reserved, or differs from one of the `topics` only in periods and underscores. The name of an
/// existing topic passes.
pub(crate) fn check_new<T>(name: &str, topics: &BTreeMap<String, T>) -> Result<(), BrokerError> {
    if topics.contains_key(name) {
        return Ok(());
    }
    if name == METADATA_TOPIC {
        // Kafka's own tests compare this text.
        let text = format!("Creation of internal topic {name} is prohibited.");
        return Err(BrokerError::new(ErrorKind::BadRequest, text));
    }
    let Some(other) = colliding(name, topics) else { return Ok(()) };
    let text =
        format!("{name} collides with the topic {other}, because `.` and `_` count as equal; choose another name");
    Err(BrokerError::new(ErrorKind::InvalidTopic, text))
}

/// Returns a topic whose name equals `name` apart from the choice of separators.
///
/// It follows only the spellings with which some topic begins. Comparing with every topic instead would take quadratic
/// time to create many, and trying every spelling exponential time.
fn colliding<T>(name: &str, topics: &BTreeMap<String, T>) -> Option<String> {
    let begins_a_topic = |prefix: &String| {
        let mut from = topics.range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
        from.next().is_some_and(|(topic, _)| topic.starts_with(prefix.as_str()))
    };
    let mut parts = name.split(SEPARATORS);
    let mut spellings = vec![parts.next()?.to_owned()];
    for part in parts {
        let longer = spellings.iter().flat_map(|start| SEPARATORS.map(|separator| format!("{start}{separator}{part}")));
        spellings = longer.filter(begins_a_topic).collect();
    }
    spellings.into_iter().find(|spelling| topics.contains_key(spelling))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_collide_only_if_they_differ_in_nothing_but_separators() {
        let topics = BTreeMap::from(["a.b.x", "a_b.c", "a_b.cd", "plain"].map(|name| (name.to_owned(), 0)));
        for name in ["a.b.c", "a.b_c", "a_b_c"] {
            assert_eq!(colliding(name, &topics).as_deref(), Some("a_b.c"));
        }
        for name in ["a.b", "a.b.", "a-b.c", "a.b.cde", "plain_", "_", "a_b.c"] {
            assert_eq!(check_new(name, &topics), Ok(()), "{name}");
        }
    }
}
