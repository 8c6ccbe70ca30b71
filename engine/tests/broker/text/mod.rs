//! The verbs of the text protocol, pipelining and malformed input.

mod bad_frames;
mod bad_requests;
mod cursors;
mod fetch;
mod groups;
mod lines;
mod partitions;
mod pipelining;
mod queues;
mod redelivery;
