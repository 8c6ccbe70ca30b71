//! Limits on memory, file descriptors and topics.

mod fd_limit;
mod large_replies;
mod large_requests;
mod many_topics;
mod slow_clients;
