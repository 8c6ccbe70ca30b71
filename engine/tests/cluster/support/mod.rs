//! The clients, the load and the helpers that the scenarios share.

pub mod environment;
pub mod hello;
pub mod kafka_client;
pub mod load;
pub mod long_run;
pub mod rng;
pub mod seaweed;
pub mod transactional_load;
pub mod under_load;
pub mod usage;
pub mod verdict;
