//! `walrus-client` and `walrus-cli` against a broker in secure mode.

mod backup;
mod cli;
mod library;
mod tokens;
