//! The remarks on a run that are not numbers. `docs/benchmark-reference.md` explains them to readers of the files.

use std::collections::BTreeSet;
use std::fmt;

use serde::de::IntoDeserializer;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A remark on one run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Flag {
    /// The system got SIGKILL after the last acknowledgement.
    Killed,
    /// The system violated a guarantee. That is a final result, so the run is not retried.
    Disproved,
    /// A server did not survive its memory limit. That is a final result too.
    OutOfMemory,
    /// A fixed rate left the machine almost no idle time.
    Saturated,
    /// A JVM's compiler was still busy.
    NotWarm,
    /// Client and server ran on separate cores.
    Pinned,
    ClientBound,
    /// The case could not be divided among all client hosts.
    FewerClients,
    /// The machine's CPU may have been the limit, instead of the nodes' own disks or links.
    CpuBound,
    /// A round trip between zones was not the one that the case asks for.
    WrongRoundTrip,
    /// The load ended before Kafka had moved its partitions to the added nodes.
    Reassigning,
    /// A sustained run retained less than the kernel lets become dirty.
    FitsInCache,
    /// The time was up before the volume was written or the ramp was over.
    TimeLimit,
    /// A timed run filled its disk budget.
    DiskLimit,
    /// The run measured a remote cluster.
    External,
}

/// The flags of a run. In a file, they are words with spaces between them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Flags(BTreeSet<Flag>);

impl Flags {
    pub fn has(&self, flag: Flag) -> bool {
        self.0.contains(&flag)
    }

    pub fn add(&mut self, flag: Flag) {
        self.0.insert(flag);
    }

    pub fn iter(&self) -> impl Iterator<Item = Flag> {
        self.0.iter().copied()
    }
}

impl FromIterator<Flag> for Flags {
    fn from_iter<I: IntoIterator<Item = Flag>>(flags: I) -> Flags {
        Flags(flags.into_iter().collect())
    }
}

impl fmt::Display for Flags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, flag) in self.iter().enumerate() {
            if index > 0 {
                f.write_str(" ")?;
            }
            flag.serialize(&mut *f)?;
        }
        Ok(())
    }
}

impl Serialize for Flags {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Flags {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Flags, D::Error> {
        let words = String::deserialize(deserializer)?;
        words.split_whitespace().map(|word| Flag::deserialize(word.into_deserializer())).collect()
    }
}
