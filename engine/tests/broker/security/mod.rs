//! Open mode and secure mode, as the clients of one node see them.

mod login;
mod modes;
mod strangers;
mod tls;
mod wire;
