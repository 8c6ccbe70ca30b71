//! Open mode and secure mode, as the clients of one node see them.

mod admin_port;
mod authorization;
mod budgets;
#[cfg(target_os = "linux")]
mod local_users;
mod login;
mod manage;
mod mirrors;
mod modes;
mod oauth;
mod peer_port;
mod quotas;
mod request_quotas;
mod revocation;
mod strangers;
mod tls;
mod wire;
