//! Pins the JSON of forwarded requests and their errors. See [`walrus_common::golden`].

use super::forward::messages::BrokerRequest;
use crate::error::ErrorKind;
use walrus_common::golden;

#[test]
fn forwarded_requests() {
    golden::check::<BrokerRequest<'_>>(include_str!("requests.json"));
}

#[test]
fn error_kinds() {
    golden::check::<ErrorKind>(include_str!("error_kinds.json"));
}
