//! The arguments that name partitions and positions in them, for `topic trim` and `group seek`.

use std::fmt;

use crate::failure::Failure;
use crate::kafka::{Cluster, EARLIEST, KafkaError, LATEST};
use crate::units;

/// A whole topic, such as `orders`, or one partition, such as `orders/3`.
#[derive(Debug, Clone)]
pub(crate) struct Selection {
    pub(super) topic: String,
    pub(super) partition: Option<i32>,
}

impl Selection {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let Some((topic, index)) = text.split_once('/') else {
            return Ok(Selection { topic: text.into(), partition: None });
        };
        let index = index.parse().ok().filter(|index| *index >= 0);
        let index = index.ok_or("expected a topic such as orders, or a partition such as orders/3")?;
        Ok(Selection { topic: topic.into(), partition: Some(index) })
    }

    pub(super) fn contains(&self, topic: &str, partition: i32) -> bool {
        self.topic == topic && self.partition.is_none_or(|index| index == partition)
    }

    /// Returns each selected partition with its offset at `position`. `flag` is the argument that gave the position.
    pub(super) fn resolve(
        &self,
        cluster: &mut Cluster,
        position: Position,
        flag: &str,
    ) -> Result<Vec<(i32, u64)>, Failure> {
        let topic = self.topic.as_str();
        let count = cluster.topic(topic)?.partitions.len();
        let partitions: Vec<i32> = self.partition.map_or_else(|| (0..count as i32).collect(), |index| vec![index]);
        let mut offsets = |timestamp| -> Result<Vec<u64>, KafkaError> {
            Ok(cluster.offsets(topic, &partitions, timestamp)?.into_iter().map(|offset| offset as u64).collect())
        };

        let offsets = match position {
            Position::First => offsets(EARLIEST)?,
            Position::Last => offsets(LATEST)?,
            Position::Time(ms) => offsets(ms)?,
            Position::Offset(_) if partitions.len() > 1 => {
                return Err(Failure::Usage(format!(
                    "{flag}: each partition has its own offsets; name one of {topic}/0 to {topic}/{}, or give a time",
                    count - 1
                )));
            }
            Position::Offset(offset) => {
                let first = offsets(EARLIEST)?[0];
                let end = offsets(LATEST)?[0];
                if offset > end {
                    return Err(Failure::Refused(format!(
                        "{flag}: offset {offset} is beyond the end of `{self}`; give an offset from {first} to {end}"
                    )));
                }
                vec![offset.max(first)]
            }
        };
        Ok(partitions.into_iter().zip(offsets).collect())
    }
}

impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.topic)?;
        self.partition.map_or(Ok(()), |index| write!(f, "/{index}"))
    }
}

/// A position in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Position {
    /// The oldest retained record.
    First,
    /// After the newest record.
    Last,
    /// An offset. One that retention has passed stands for the oldest retained record.
    Offset(u64),
    /// The first record at or after this time, in Unix milliseconds.
    Time(i64),
}

impl Position {
    /// Parses a position. A number is an offset, so Unix milliseconds need the prefix `time=`, as in `SEEK`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let position = match text {
            "first" | "earliest" | "start" => Some(Position::First),
            "last" | "latest" | "end" => Some(Position::Last),
            _ if text.bytes().all(|byte| byte.is_ascii_digit()) => text.parse().ok().map(Position::Offset),
            _ => units::instant(text.strip_prefix("time=").unwrap_or(text)).ok().map(Position::Time),
        };
        position.ok_or_else(|| {
            "expected first, last, an offset, a time such as 2026-03-01T12:00:00Z, or 15m for 15 minutes ago".into()
        })
    }
}
