//! How the process is configured and started: files and variables, `--dev`, the default admin port and systemd.

mod data_dir;
mod dev;
mod kafkas_rules;
mod reference;
mod sources;
mod start;
mod topics;
