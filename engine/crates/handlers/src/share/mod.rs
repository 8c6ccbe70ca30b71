//! The APIs of share groups (KIP-932) that carry no records. The connection serves `ShareFetch` and `ShareAcknowledge`.

pub(crate) mod membership;
pub(crate) mod offsets;
