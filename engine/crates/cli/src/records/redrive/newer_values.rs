//! Finds the letters whose keys have changed since. In a compacted topic, their copies would replace the newer values.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::Ordering;

use crate::failure::Failure;
use crate::kafka::{Cluster, EARLIEST, LATEST, settings};
use crate::records::reader::{ChunkDecoder, Event, Reader};
use crate::session::Session;

/// Whether a letter's record may be written to its topic again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// The topic is not compacted, or the record is still the latest of its key.
    Current,
    /// Its key has been written or deleted since.
    Superseded,
    /// The letter names no offset, or retention has deleted its record and possibly a later tombstone.
    Unknown,
}

/// What a topic's `cleanup.policy` includes.
#[derive(Clone, Copy)]
struct Policy {
    compacts: bool,
    deletes: bool,
}

/// The keys of one compacted partition.
#[derive(Default)]
struct Keys {
    /// The last offset of each key below `end`, by a hash of the key.
    latest: HashMap<u64, i64>,
    log_start: i64,
    end: i64,
    /// The partition has been read since [`NewerValues::expire`].
    is_fresh: bool,
}

pub(super) struct NewerValues<'a> {
    session: &'a Session,
    hasher: RandomState,
    policies: HashMap<&'a str, Policy>,
    partitions: HashMap<(&'a str, i32), Keys>,
}

impl<'a> NewerValues<'a> {
    pub(super) fn new(session: &'a Session) -> Self {
        NewerValues { session, hasher: RandomState::new(), policies: HashMap::new(), partitions: HashMap::new() }
    }

    /// Makes the next question about each partition read what was written to it meanwhile.
    pub(super) fn expire(&mut self) {
        self.partitions.values_mut().for_each(|keys| keys.is_fresh = false);
    }

    /// Judges the record that had this `key` and `offset`. The first call for a compacted partition reads all of it.
    pub(super) fn standing(
        &mut self,
        cluster: &mut Cluster,
        topic: &'a str,
        partition: i32,
        key: Option<&[u8]>,
        offset: Option<i64>,
    ) -> Result<Standing, Failure> {
        let policy = match self.policies.entry(topic) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(new) => {
                let value = settings::effective(cluster, topic, "cleanup.policy")?.unwrap_or_default();
                *new.insert(Policy { compacts: value.contains("compact"), deletes: value.contains("delete") })
            }
        };
        let Some(key) = key.filter(|_| policy.compacts) else { return Ok(Standing::Current) };
        let Some(offset) = offset else { return Ok(Standing::Unknown) };
        let keys = self.partitions.entry((topic, partition)).or_default();
        if !std::mem::replace(&mut keys.is_fresh, true) {
            // The first round may be long. The second one reads what was written during it.
            for _ in 0..2 {
                keys.catch_up(self.session, cluster, topic, partition, &self.hasher)?;
            }
        }
        Ok(match keys.latest.get(&self.hasher.hash_one(key)) {
            Some(latest) if *latest == offset => Standing::Current,
            None if policy.deletes && offset < keys.log_start => Standing::Unknown,
            // Compaction removes a key's last record only together with its tombstone.
            _ => Standing::Superseded,
        })
    }
}

impl Keys {
    /// Reads up to the high watermark. That waits for open transactions, whose values would precede the copy too.
    fn catch_up(
        &mut self,
        session: &Session,
        cluster: &mut Cluster,
        topic: &str,
        partition: i32,
        hasher: &RandomState,
    ) -> Result<(), Failure> {
        self.log_start = cluster.offsets(topic, &[partition], EARLIEST)?[0];
        let offsets = self.end.max(self.log_start)..cluster.offsets(topic, &[partition], LATEST)?[0];
        if offsets.is_empty() {
            return Ok(());
        }
        if self.end == 0 {
            session.output.note(&format!("{topic}/{partition} is compacted; reading it to find newer values"));
        }
        self.end = offsets.end;
        let reader = Reader::start(&session.config, &cluster.topic(topic)?, [(partition, offsets)].into(), false);
        let mut decoder = ChunkDecoder::new();
        while let Some(event) = reader.next_event()? {
            if session.interrupted.load(Ordering::Relaxed) {
                return Err(Failure::Refused("interrupted; the same command continues".into()));
            }
            let Event::Chunks(chunks) = event else { continue };
            for chunk in chunks {
                decoder.for_each(&chunk, |offset, record, _| {
                    self.latest.extend(record.key.map(|key| (hasher.hash_one(key), offset)));
                    Ok(())
                })?;
            }
        }
        Ok(())
    }
}
