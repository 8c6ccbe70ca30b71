//! Measurements of idle cost, Raft entries, the rollover pause and overload.

mod idle;
mod raft_entries;
mod rollover_pause;
mod starved;
