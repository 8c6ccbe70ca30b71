//! Parsing and encoding of requests. A parsed request borrows from the body of its frame.

use std::fmt;
use std::fmt::Write as _;

use bytes::BufMut;
use walrus_common::level::Level;
use walrus_common::records::{BadRecords, Records, put_prefix};
use walrus_common::topic_settings::{SettingError, clip};
use walrus_common::types::{NodeId, SeekTo, TopicSettings};

use super::args::Args;
use super::frame::put_frame;
use super::name::leading_partition;
use super::queue::{ACK_RANGES_MAX, AckType, OffsetList};
use super::verb::Verb;

/// A syntactically valid request. Parsing checks names, numbers and record lists, but not whether the topic exists.
///
/// Except in `Register` and `Delete`, `topic` may also name a partition, such as `orders/3`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request<'a> {
    /// Creates a topic.
    Register {
        /// The topic name.
        topic: &'a str,
        /// The requested settings.
        settings: TopicSettings,
    },
    /// Appends one record.
    Put {
        /// The topic or partition.
        topic: &'a str,
        /// The record: the rest of the frame, verbatim.
        payload: &'a [u8],
    },
    /// Reads the next record and advances a cursor.
    Get {
        /// The topic or partition.
        topic: &'a str,
        /// The consumer group, or `None` for the shared cursor.
        group: Option<&'a str>,
    },
    /// Describes a topic.
    State {
        /// The topic or partition.
        topic: &'a str,
    },
    /// Returns the node's metrics.
    Metrics,
    /// Appends records as one atomic batch.
    Append {
        /// The topic or partition.
        topic: &'a str,
        /// At least one record.
        records: Records<'a>,
    },
    /// Reads records by offset.
    Fetch {
        /// The topic or partition.
        topic: &'a str,
        /// Offset of the first record to read.
        offset: u64,
        /// Maximum number of records.
        max_records: u64,
        /// Approximate maximum size in bytes. A single record may exceed it.
        max_bytes: Option<u64>,
        /// How long to wait for new records at the end of the partition. `None` does not wait.
        wait_ms: Option<u64>,
    },
    /// Returns an empty read at the end of a partition. That is before its open transactions.
    FetchLast {
        /// The topic or partition.
        topic: &'a str,
    },
    /// Locks and reads records for a share group, whose member is the connection.
    Take {
        /// The topic or partition.
        topic: &'a str,
        /// The share group.
        group: &'a str,
        /// Maximum number of records.
        max_records: u64,
        /// How long to wait if no record is available. `None` does not wait.
        wait_ms: Option<u64>,
    },
    /// Acknowledges records that the connection has taken.
    Ack {
        /// The partition, with its number.
        topic: &'a str,
        /// The share group.
        group: &'a str,
        /// What becomes of the records.
        ack_type: AckType,
        /// The offsets of the records.
        offsets: OffsetList<'a>,
    },
    /// Describes a share group.
    ShareGroup {
        /// The group's id: the rest of the frame.
        group: &'a str,
    },
    /// Sets a group's cursor.
    Seek {
        /// The topic or partition.
        topic: &'a str,
        /// The consumer group.
        group: &'a str,
        /// The new position.
        to: SeekTo,
    },
    /// Lists the consumer groups of a topic.
    Groups {
        /// The topic or partition.
        topic: &'a str,
    },
    /// Lists the lag of every group in every topic.
    AllGroups,
    /// Deletes a group's cursor. Using the name again creates a new group.
    DeleteGroup {
        /// The topic or partition.
        topic: &'a str,
        /// The consumer group.
        group: &'a str,
    },
    /// Lists the topics.
    Topics,
    /// Deletes a topic and its records.
    Delete {
        /// The topic name.
        topic: &'a str,
    },
    /// Decommissions a node. It gets no new segments, and is removed once its replicas have moved to other nodes.
    Leave {
        /// The node to remove.
        node_id: NodeId,
        /// True if its disk is lost, so that the cluster does not wait for records that only this node holds.
        lost: bool,
    },
    /// Returns the cluster's problems, its feature level, and the report of each node.
    ClusterStatus,
    /// Raises the cluster's feature level.
    ClusterUpgrade {
        /// The new level. `None` selects the highest that any node supports.
        level: Option<Level>,
    },
    /// Records that an operator knows of the gaps that losses have left, which ends the problem.
    ClusterAcceptLoss,
    /// Verifies one object of a partition in the bucket, and uploads it again if that is needed and possible.
    ClusterRepair {
        /// The topic or partition.
        topic: &'a str,
        /// Selects the first object that ends after this offset.
        offset: u64,
        /// Turns the evicted records that the object has lost into a gap.
        accepts_loss: bool,
    },
    /// Resumes the transaction coordinators whose logs have lost records.
    ClusterAcceptTransactionLoss,
    /// Checks that the broker responds.
    Ping,
}

/// A malformed request, reported as `ERR BadRequest` with this message. The framing is intact, so the connection stays
/// usable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The verb is unknown.
    #[error("{}", unknown_verb(.0))]
    UnknownVerb(String),
    /// Arguments are missing, or there are too many.
    #[error("usage: {}", .0.usage())]
    Usage(Verb),
    /// A topic or group name is invalid.
    #[error("a {what} name is 1 to 249 of the characters A-Z a-z 0-9 . _ -")]
    BadName {
        /// `topic` or `group`.
        what: &'static str,
    },
    /// An argument is not a valid number.
    #[error("{what} must be a whole number; usage: {}", .verb.usage())]
    BadNumber {
        /// The name of the argument.
        what: &'static str,
        /// The verb of the request.
        verb: Verb,
    },
    /// The offsets of an `ACK` are invalid.
    #[error("give 1 to {ACK_RANGES_MAX} offsets or ranges in ascending order, such as 3,5-9")]
    BadOffsets,
    /// A setting of `REGISTER` is invalid.
    #[error(transparent)]
    Setting(#[from] SettingError),
    /// The record list of `APPEND` is malformed.
    #[error("APPEND: {0}")]
    Records(#[from] BadRecords),
    /// An `APPEND` has no records.
    #[error("APPEND: the list holds no record")]
    NoRecords,
}

impl<'a> Request<'a> {
    /// Parses the body of a frame.
    ///
    /// `PUT` is matched first and takes a few nanoseconds, because a broker parses millions per second.
    ///
    /// # Errors
    /// A [`RequestError`] if the verb is unknown, or an argument, a setting or the record list is missing or invalid.
    #[inline]
    pub fn parse(body: &'a [u8]) -> Result<Self, RequestError> {
        match body {
            [b'P', b'U', b'T', b' ', rest @ ..] => parse_put(rest),
            [b'A', b'P', b'P', b'E', b'N', b'D', b' ', rest @ ..] => parse_append(rest),
            _ => parse_text(body),
        }
    }

    /// Returns the request's verb.
    pub fn verb(&self) -> Verb {
        match self {
            Request::Register { .. } => Verb::Register,
            Request::Put { .. } => Verb::Put,
            Request::Get { .. } => Verb::Get,
            Request::State { .. } => Verb::State,
            Request::Metrics => Verb::Metrics,
            Request::Append { .. } => Verb::Append,
            Request::Fetch { .. } | Request::FetchLast { .. } => Verb::Fetch,
            Request::Take { .. } => Verb::Take,
            Request::Ack { .. } => Verb::Ack,
            Request::ShareGroup { .. } => Verb::ShareGroup,
            Request::Seek { .. } => Verb::Seek,
            Request::Groups { .. } | Request::AllGroups => Verb::Groups,
            Request::DeleteGroup { .. } => Verb::DeleteGroup,
            Request::Topics => Verb::Topics,
            Request::Delete { .. } => Verb::Delete,
            Request::Leave { .. } => Verb::Leave,
            Request::ClusterStatus
            | Request::ClusterUpgrade { .. }
            | Request::ClusterAcceptLoss
            | Request::ClusterRepair { .. }
            | Request::ClusterAcceptTransactionLoss => Verb::Cluster,
            Request::Ping => Verb::Ping,
        }
    }

    /// Writes the request as one frame. Does not validate names.
    pub fn encode(&self, out: &mut impl BufMut) {
        match *self {
            Request::Put { topic, payload } => put_put(out, topic, payload),
            Request::Append { topic, records } => {
                put_append_head(out, topic, records.as_bytes().len());
                out.put_slice(records.as_bytes());
            }
            _ => put_frame(out, self.to_string().as_bytes()),
        }
    }
}

impl fmt::Display for Request<'_> {
    /// Formats the request without its payload or records, which must never be logged.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.verb().name())?;
        match *self {
            Request::Register { topic, settings } => write!(f, " {topic}{settings}"),
            Request::Get { topic, group: Some(group) } | Request::DeleteGroup { topic, group } => {
                write!(f, " {topic} {group}")
            }
            Request::Put { topic, .. }
            | Request::Append { topic, .. }
            | Request::Get { topic, group: None }
            | Request::State { topic }
            | Request::Groups { topic }
            | Request::Delete { topic } => write!(f, " {topic}"),
            Request::Fetch { topic, offset, max_records, max_bytes, wait_ms } => {
                write!(f, " {topic} {offset} {max_records}")?;
                match (max_bytes, wait_ms) {
                    (None, None) => Ok(()),
                    (Some(max_bytes), None) => write!(f, " {max_bytes}"),
                    (max_bytes, Some(wait_ms)) => {
                        write!(f, " {} {wait_ms}", max_bytes.unwrap_or(DEFAULT_FETCH_BYTES))
                    }
                }
            }
            Request::FetchLast { topic } => write!(f, " {topic} last"),
            Request::Take { topic, group, max_records, wait_ms } => {
                write!(f, " {topic} {group} {max_records}")?;
                wait_ms.map_or(Ok(()), |wait_ms| write!(f, " {wait_ms}"))
            }
            Request::Ack { topic, group, ack_type, offsets } => {
                write!(f, " {topic} {group} {} {offsets}", ack_type.name())
            }
            Request::ShareGroup { group } => write!(f, " {group}"),
            Request::Leave { node_id, lost } => write!(f, " {node_id}{}", if lost { " lost" } else { "" }),
            Request::Seek { topic, group, to } => write!(f, " {topic} {group} {to}"),
            Request::ClusterAcceptTransactionLoss => f.write_str(" accept-transaction-loss"),
            Request::ClusterAcceptLoss => f.write_str(" accept-loss"),
            Request::ClusterRepair { topic, offset, accepts_loss } => {
                write!(f, " repair {topic} {offset}{}", if accepts_loss { " accept-loss" } else { "" })
            }
            Request::ClusterStatus => f.write_str(" status"),
            Request::ClusterUpgrade { level: None } => f.write_str(" upgrade"),
            Request::ClusterUpgrade { level: Some(level) } => write!(f, " upgrade {level}"),
            Request::Metrics | Request::Topics | Request::AllGroups | Request::Ping => Ok(()),
        }
    }
}

/// The `max_bytes` of a `FETCH` that does not specify one: 1 MiB.
pub const DEFAULT_FETCH_BYTES: u64 = 1 << 20;

/// Writes the frame of a `PUT`.
#[inline]
pub fn put_put(out: &mut impl BufMut, topic: &str, payload: &[u8]) {
    put_prefix(out, b"PUT ".len() + topic.len() + 1 + payload.len());
    out.put_slice(b"PUT ");
    out.put_slice(topic.as_bytes());
    out.put_u8(b' ');
    out.put_slice(payload);
}

/// Returns the payload if `body` is a `PUT` to exactly this topic. This fast path lets a broker that remembers the
/// previous request's topic skip validating and looking up the name.
#[inline]
pub fn put_payload<'a>(body: &'a [u8], topic: &str) -> Option<&'a [u8]> {
    body.strip_prefix(b"PUT ")?.strip_prefix(topic.as_bytes())?.strip_prefix(b" ")
}

/// Writes the length prefix and first line of an `APPEND`. The caller must then write `records_bytes` bytes of records.
#[inline]
pub fn put_append_head(out: &mut impl BufMut, topic: &str, records_bytes: usize) {
    put_prefix(out, b"APPEND ".len() + topic.len() + 1 + records_bytes);
    out.put_slice(b"APPEND ");
    out.put_slice(topic.as_bytes());
    out.put_u8(b'\n');
}

/// Splits `<topic><separator><rest>`. The separator is not valid in a name, so it must directly follow the name.
#[inline]
fn split_topic(bytes: &[u8], separator: u8, verb: Verb) -> Result<(&str, &[u8]), RequestError> {
    match leading_partition(bytes) {
        Some((topic, [first, rest @ ..])) if *first == separator => Ok((topic, rest)),
        Some((_, [])) => Err(RequestError::Usage(verb)),
        None if bytes.is_empty() => Err(RequestError::Usage(verb)),
        _ => Err(RequestError::BadName { what: "topic" }),
    }
}

#[inline]
fn parse_put(rest: &[u8]) -> Result<Request<'_>, RequestError> {
    let (topic, payload) = split_topic(rest, b' ', Verb::Put)?;
    Ok(Request::Put { topic, payload })
}

fn parse_append(rest: &[u8]) -> Result<Request<'_>, RequestError> {
    let (topic, list) = split_topic(rest, b'\n', Verb::Append)?;
    let records = Records::parse(list)?;
    if records.is_empty() {
        return Err(RequestError::NoRecords);
    }
    Ok(Request::Append { topic, records })
}

/// Parses the verbs other than `PUT` and `APPEND`, which are short, infrequent and plain text.
fn parse_text(body: &[u8]) -> Result<Request<'_>, RequestError> {
    let word_bytes = body.iter().position(|&byte| byte == b' ').unwrap_or(body.len());
    let word = std::str::from_utf8(&body[..word_bytes]).unwrap_or("");
    let verb = Verb::from_name(word).ok_or_else(|| RequestError::UnknownVerb(word.into()))?;
    let mut args = Args { verb, rest: body.get(word_bytes + 1..) };

    let request = match verb {
        Verb::Register => Request::Register { topic: args.name("topic")?, settings: args.settings()? },
        Verb::Get => Request::Get { topic: args.partition()?, group: args.optional_name("group")? },
        Verb::State => Request::State { topic: args.partition()? },
        Verb::Delete => Request::Delete { topic: args.name("topic")? },
        Verb::Fetch if args.strip_last_word("last") => Request::FetchLast { topic: args.partition()? },
        Verb::Fetch => Request::Fetch {
            topic: args.partition()?,
            offset: args.number("the offset")?,
            max_records: args.number("max records")?,
            max_bytes: args.optional_number("max bytes")?,
            wait_ms: args.optional_number("wait ms")?,
        },
        Verb::Take => Request::Take {
            topic: args.partition()?,
            group: args.name("group")?,
            max_records: args.number("max records")?,
            wait_ms: args.optional_number("wait ms")?,
        },
        Verb::Ack => Request::Ack {
            // A default of partition 0 would let a worker finish the wrong record without noticing.
            topic: args.numbered_partition()?,
            group: args.name("group")?,
            ack_type: AckType::from_name(args.required()?).ok_or(RequestError::Usage(verb))?,
            offsets: OffsetList::parse(args.required()?)?,
        },
        Verb::ShareGroup => Request::ShareGroup { group: args.group_id()? },
        Verb::Seek => Request::Seek { topic: args.partition()?, group: args.name("group")?, to: args.seek_to()? },
        Verb::Groups if args.end().is_ok() => Request::AllGroups,
        Verb::Groups => Request::Groups { topic: args.partition()? },
        Verb::DeleteGroup => Request::DeleteGroup { topic: args.partition()?, group: args.name("group")? },
        Verb::Leave => {
            Request::Leave { node_id: NodeId(args.number("the node id")?), lost: args.optional_word("lost")? }
        }
        Verb::Cluster => match args.required()? {
            b"status" => Request::ClusterStatus,
            b"accept-loss" => Request::ClusterAcceptLoss,
            b"accept-transaction-loss" => Request::ClusterAcceptTransactionLoss,
            b"repair" => Request::ClusterRepair {
                topic: args.partition()?,
                offset: args.number("the offset")?,
                accepts_loss: args.optional_word("accept-loss")?,
            },
            b"upgrade" => {
                let level = args.optional_number("the level")?.map(u32::try_from).transpose();
                let level = level.map_err(|_| RequestError::BadNumber { what: "the level", verb })?;
                Request::ClusterUpgrade { level: level.map(Level) }
            }
            _ => return Err(RequestError::Usage(verb)),
        },
        Verb::Metrics => Request::Metrics,
        Verb::Topics => Request::Topics,
        Verb::Ping => Request::Ping,
        // With arguments, these verbs are handled by `Request::parse` and never get here.
        Verb::Put | Verb::Append => return Err(RequestError::Usage(verb)),
    };

    args.end()?;
    Ok(request)
}

/// Builds the message for an unknown verb, with a hint for requests typed by hand.
fn unknown_verb(word: &str) -> String {
    let upper = word.to_ascii_uppercase();
    if Verb::from_name(&upper).is_some() {
        return format!("verbs are upper case: {upper}");
    }
    // The word may include the password, if something other than a space precedes it.
    if upper.starts_with("AUTH") {
        return "this connection has already logged in, or its listener does not use passwords".to_owned();
    }
    let mut text = format!("there is no verb `{}`; there are", clip(word));
    for verb in Verb::ALL {
        // Writing to a `String` cannot fail.
        let _ = write!(text, " {}", verb.name());
    }
    text
}
