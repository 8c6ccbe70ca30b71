//! Measurements of idle cost, Raft entries, the rollover pause, many segments and overload.

mod idle;
mod many_segments;
mod raft_entries;
mod rollover_pause;
mod starved;
