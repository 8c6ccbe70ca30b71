//! Kafka's protocol from the outside, in the words of a library that was made from Kafka's own definitions.

#[expect(dead_code, reason = "shared with the broker's other tests, which use all of it")]
#[path = "../broker/support.rs"]
mod support;

mod admin;
mod bad_requests;
mod client;
mod compression;
mod fetch;
mod frames;
mod fuzz;
mod groups;
mod limits;
mod offsets;
mod produce;
mod producers;
mod slow_clients;
mod topics;
mod unavailable;
mod versions;
