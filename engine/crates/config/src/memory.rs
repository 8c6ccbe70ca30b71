//! Derives the budgets and the default limits from a node's memory.
//!
//! **Invariant:** from 128 MiB on, all budgets together stay below the limit. Below that, the fixed minimum of decompression
//! can exceed the rest if all are full at once. Up to 2 GiB, their shares are:
//!
//! ```text
//!  requests, replies, large requests, unread responses, fetch sessions, cursors     42/128
//!  groups, members, share groups, transactional ids, producers                      23/128
//!  write buffers, reads from the disk and from other nodes, read-ahead              21/128
//!  decompression, the keys of compaction                                            14/128
//! ```
//! The rest is left to the code, the connections, the metadata and the page cache. The owner of a budget that is not
//! listed in [`Budgets`] derives it with [`MemoryLimit::scale`]. See `docs/decisions/056`.

use walrus_common::platform::memory::MemoryLimit;

use super::validate::{ConfigError, require};
use super::{CLIENT_FRAME_BYTES_MAX, Config};

/// Write buffer space that a batch needs in addition to its records.
pub(crate) const BATCH_OVERHEAD_BYTES: usize = 64 << 10;
/// The smallest limit. Its budgets have room for the largest request that Kafka's clients send by default.
const MEMORY_MIN: MemoryLimit = MemoryLimit::of(64 << 20);
/// The smallest limit for tiered storage, whose buffers are sized by the parts of an upload and take 128 MB.
const TIERING_MEMORY_MIN: MemoryLimit = MemoryLimit::of(512 << 20);
/// Requests may get this fraction of the limit, and so may replies.
const REQUEST_SHARE: usize = 16;
/// A single reply may be this many times as large as the budget for all.
const OVERSIZE_FACTOR: usize = 4;
/// The memory for requests holds this many of the largest frames, or this many of a topic's largest batches.
const FRAMES_MIN: usize = 4;
const BATCHES_MIN: usize = 2;
/// A smaller socket buffer holds only one packet on loopback, so that each would wait for a delayed acknowledgement.
const SOCKET_BYTES_MIN: usize = 64 << 10;
/// What an idle connection takes, and an allowance for the metadata that every node has of each partition.
const CONNECTION_BYTES: usize = 10 << 10;
const PARTITION_BYTES: usize = 2 << 10;

/// The memory budgets of a node, in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Budgets {
    /// What all budgets derive from.
    pub limit: MemoryLimit,
    /// For records that have not been written to their segment yet.
    pub write_buffer_bytes: usize,
    /// For the requests of all connections. Replies, large requests, unread responses and fetch sessions each get the
    /// same amount again, and cursor read-ahead a quarter of it.
    pub request_memory_bytes: usize,
    /// The size of a connection's read buffer.
    pub read_buffer_bytes: usize,
    /// The size of each kernel buffer of a client's socket, or `None` to let the kernel adapt it.
    pub socket_buffer_bytes: Option<usize>,
    /// For the sequence numbers of idempotent producers. The summaries of open segments get half as much again.
    pub producer_state_bytes: usize,
    /// For Kafka consumer groups and their committed offsets.
    pub group_state_bytes: usize,
    /// For share groups and their unfinished records.
    pub share_state_bytes: usize,
    /// For the members of the groups that this node coordinates.
    pub group_member_bytes: usize,
    /// For transactional ids.
    pub transaction_state_bytes: usize,
}

impl Budgets {
    /// Divides `limit` for frames of `frame_bytes` and topics with batches of `batch_bytes`.
    fn new(limit: MemoryLimit, frame_bytes: usize, batch_bytes: usize) -> Self {
        let write_bytes_min = batch_bytes.max(2 * (frame_bytes + BATCH_OVERHEAD_BYTES));
        let request_bytes_min = (BATCHES_MIN * batch_bytes).max(FRAMES_MIN * frame_bytes);
        // Unlike buffers, state keeps growing with the limit. Otherwise no setting could make room for more of it.
        Budgets {
            limit,
            write_buffer_bytes: limit.scale(64 << 20).max(write_bytes_min),
            request_memory_bytes: limit.scale(128 << 20).max(request_bytes_min),
            read_buffer_bytes: 256 << 10,
            socket_buffer_bytes: None,
            producer_state_bytes: limit.bytes() / 64,
            group_state_bytes: limit.bytes() / 32,
            share_state_bytes: limit.bytes() / 16,
            group_member_bytes: limit.bytes() / 32,
            transaction_state_bytes: limit.bytes() / 32,
        }
    }
}

impl Default for Budgets {
    fn default() -> Self {
        Budgets::new(MemoryLimit::ASSUMED, 0, 0)
    }
}

/// Returns the settings whose defaults are too high for `limit`, each with the default that suits it.
pub(crate) fn lowered_defaults(limit: MemoryLimit) -> Vec<(&'static str, usize)> {
    let usual = Config::default();
    let limit_bytes = limit.max(MEMORY_MIN).bytes();
    let defaults = [
        ("max-frame-bytes", usual.max_frame_bytes, limit_bytes / REQUEST_SHARE / FRAMES_MIN),
        ("max-connections", usual.max_connections, limit_bytes >> 17),
        ("max-partitions", usual.max_partitions, limit_bytes >> 16),
        ("max-cursors", usual.max_cursors, limit_bytes >> 12),
    ];
    defaults
        .into_iter()
        .filter(|(_, usual, fitting)| fitting < usual)
        .map(|(name, _, fitting)| (name, fitting))
        .collect()
}

impl Config {
    /// Returns the highest `max.message.bytes` that the memory budgets allow. Such a batch takes at most all of the
    /// write buffers, and half of the memory for requests or for replies.
    pub fn batch_bytes_max(&self) -> usize {
        let Budgets { write_buffer_bytes, request_memory_bytes, .. } = self.budgets;
        write_buffer_bytes.min(request_memory_bytes / BATCHES_MIN).min(CLIENT_FRAME_BYTES_MAX)
    }

    /// Returns the size of the largest stored batch that every kind of read can return. Compaction may make a batch
    /// larger than [`Config::batch_bytes_max`], but not larger than this.
    pub fn readable_bytes_max(&self) -> usize {
        2 * self.batch_bytes_max()
    }

    /// Returns the size of the largest reply. One that exceeds the budget for replies takes all of it, because a batch
    /// that was stored with more memory would otherwise hold up its consumers for good.
    pub fn reply_bytes_max(&self) -> usize {
        OVERSIZE_FACTOR * self.budgets.request_memory_bytes
    }

    /// Returns the smallest limit with which a node can send a reply of `bytes`, with the default budgets.
    pub fn memory_for_replies(bytes: usize) -> MemoryLimit {
        at_least(bytes.saturating_mul(REQUEST_SHARE / OVERSIZE_FACTOR))
    }

    /// Returns the smallest limit with which a node can accept batches of `bytes`.
    pub fn memory_for_batches(bytes: usize) -> MemoryLimit {
        at_least(bytes.saturating_mul(REQUEST_SHARE * BATCHES_MIN))
    }

    /// Derives the budgets from `limit`. Fails if a setting does not fit into it.
    ///
    /// Small socket buffers cost large writes a third of their speed, so they are used only if the limit `counts_sockets`.
    pub(crate) fn divide_memory(&mut self, limit: MemoryLimit, counts_sockets: bool) -> Result<(), ConfigError> {
        let defaults =
            self.topic_defaults.iter().filter(|it| matches!(&*it.name, "max.message.bytes" | "message.max.bytes"));
        let batch_bytes: usize = defaults.filter_map(|it| it.value.parse().ok()).max().unwrap_or(0);
        // Cap both sizes at the largest frame. A larger value is rejected later by its own check, whose message is
        // clearer than an error about the memory that it would need.
        let batch_bytes = batch_bytes.min(CLIENT_FRAME_BYTES_MAX);
        let frame_bytes = self.max_frame_bytes.min(CLIENT_FRAME_BYTES_MAX);

        let problem = format!("a node needs at least {MEMORY_MIN}, but this one has {limit}; give it more memory");
        require(limit >= MEMORY_MIN, "--memory-bytes", &problem)?;
        let needs = [
            ("--max-frame-bytes", frame_bytes * REQUEST_SHARE * FRAMES_MIN),
            ("--topic-default", batch_bytes * REQUEST_SHARE * BATCHES_MIN),
            ("--max-connections", self.max_connections.saturating_mul(CONNECTION_BYTES)),
            ("--max-partitions", self.max_partitions.saturating_mul(PARTITION_BYTES)),
            ("--remote-storage", self.remote_storage.as_ref().map_or(0, |_| TIERING_MEMORY_MIN.bytes())),
        ];
        for (flag, bytes) in needs {
            let problem = format!(
                "this needs {} of memory, but the node has {limit}; change the setting, or give the node more memory",
                at_least(bytes)
            );
            require(bytes <= limit.bytes(), flag, &problem)?;
        }

        self.budgets = Budgets::new(limit, frame_bytes, batch_bytes);
        self.budgets.socket_buffer_bytes =
            (counts_sockets && limit.is_small()).then(|| limit.scale(1 << 20).max(SOCKET_BYTES_MIN));
        Ok(())
    }
}

/// Rounds `bytes` up to the whole MiB in which a limit is shown.
fn at_least(bytes: usize) -> MemoryLimit {
    MemoryLimit::of(bytes.checked_next_multiple_of(1 << 20).unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn divided(limit_mib: usize, mut config: Config) -> Result<Config, String> {
        config.divide_memory(MemoryLimit::of(limit_mib * MIB), true).map_err(|error| error.to_string())?;
        Ok(config)
    }

    fn with_frames(bytes: usize) -> Config {
        Config { max_frame_bytes: bytes, max_connections: 100, max_partitions: 100, ..Config::default() }
    }

    #[test]
    fn the_budgets_leave_room_at_every_limit_even_with_the_largest_frames_that_fit() {
        for limit_mib in [64, 100, 128, 512, 2048, 8192, 1 << 20] {
            let config = divided(limit_mib, with_frames((limit_mib * MIB / 64).min(128 * MIB))).unwrap();
            config.validate().unwrap();
            let it = config.budgets;
            let buffers = it.request_memory_bytes / 4 * 21 + it.write_buffer_bytes / 2 * 3;
            let groups = it.group_state_bytes + it.group_member_bytes + it.share_state_bytes;
            let producers = it.producer_state_bytes / 2 * 3 + it.transaction_state_bytes;
            assert!(buffers + groups + producers <= limit_mib * MIB / 128 * 72, "{it:?}");
        }
    }

    #[test]
    fn the_buffers_grow_with_the_size_of_frames() {
        let buffers = |limit_mib, frame_bytes| {
            let config = divided(limit_mib, with_frames(frame_bytes)).unwrap();
            [config.budgets.write_buffer_bytes, config.budgets.request_memory_bytes, config.batch_bytes_max()]
        };
        assert_eq!(buffers(128, MIB), [4 * MIB, 8 * MIB, 4 * MIB]);
        assert_eq!(buffers(8192, 10_000_000), [64 * MIB, 128 * MIB, 64 * MIB]);
        assert_eq!(buffers(8192, 50_000_000), [100_131_072, 200_000_000, 100_000_000]);
        assert_eq!(buffers(8192, 128 * MIB)[2], 128 * MIB);
    }

    #[test]
    fn a_setting_that_does_not_fit_is_refused_with_both_numbers() {
        let small = || with_frames(MIB);
        let batches = vec!["max.message.bytes=5000000".parse().unwrap()];
        for (limit_mib, config, expected) in [
            (63, small(), "--memory-bytes: a node needs at least 64MiB, but this one has 63MiB"),
            (128, with_frames(2 * MIB + 1), "--max-frame-bytes: this needs 129MiB of memory, but the node has 128MiB"),
            (128, Config { topic_defaults: batches, ..small() }, "--topic-default: this needs 153MiB"),
            (128, Config { max_connections: 20_000, ..small() }, "--max-connections: this needs 196MiB"),
            (511, Config { remote_storage: Some("s3://b".into()), ..small() }, "--remote-storage: this needs 512MiB"),
        ] {
            let error = divided(limit_mib, config).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
