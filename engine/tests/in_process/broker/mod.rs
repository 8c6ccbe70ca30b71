//! Tests of `walrus-broker`.

mod group_admin;
mod replica_states;
mod share_groups;
mod status;
mod topics;
