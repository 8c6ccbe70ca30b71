//! What a comparison of the clusters reports.

use serde::Serialize;

/// The three results of a comparison. Of several, the highest counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    #[default]
    Equal,
    CannotTell,
    Different,
}

impl Outcome {
    pub(super) fn of<'a>(findings: impl IntoIterator<Item = &'a Finding>) -> Self {
        findings.into_iter().map(|finding| finding.result).max().unwrap_or_default()
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Outcome::Equal => "equal",
            Outcome::CannotTell => "cannot tell",
            Outcome::Different => "different",
        }
    }
}

/// A difference, or something that could not be compared. The field names are a public interface.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Finding {
    result: Outcome,
    topic: Option<String>,
    partition: Option<i32>,
    /// The first offset of the partition that differs.
    offset: Option<i64>,
    group: Option<String>,
    setting: Option<String>,
    /// A sentence that needs none of the other fields.
    reason: String,
}

impl Finding {
    pub(super) fn different(reason: String) -> Self {
        Finding { result: Outcome::Different, reason, ..Finding::default() }
    }

    pub(super) fn cannot_tell(reason: String) -> Self {
        Finding { result: Outcome::CannotTell, reason, ..Finding::default() }
    }

    pub(super) fn in_topic(self, topic: &str) -> Self {
        Finding { topic: Some(topic.to_owned()), ..self }
    }

    pub(super) fn in_partition(self, topic: &str, partition: i32) -> Self {
        Finding { partition: Some(partition), ..self.in_topic(topic) }
    }

    pub(super) fn at_offset(self, offset: i64) -> Self {
        Finding { offset: Some(offset), ..self }
    }

    pub(super) fn of_group(self, group: &str) -> Self {
        Finding { group: Some(group.to_owned()), ..self }
    }

    pub(super) fn of_setting(self, setting: &str) -> Self {
        Finding { setting: Some(setting.to_owned()), ..self }
    }

    pub(super) fn result(&self) -> Outcome {
        self.result
    }

    pub(super) fn topic(&self) -> Option<&str> {
        self.topic.as_deref()
    }

    pub(super) fn reason(&self) -> &str {
        &self.reason
    }
}
