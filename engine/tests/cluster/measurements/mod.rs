//! Measurements of idle cost, Raft entries and the rollover pause.

mod idle;
mod raft_entries;
mod rollover_pause;
