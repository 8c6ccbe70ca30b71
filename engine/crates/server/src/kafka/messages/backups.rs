//! The messages for backups, which Kafka does not have. `walrus_cli::mirror_messages` is their client side.

use crate::kafka::errors::Code;
use crate::kafka::wire::message;

message! {
    request ListShareGroupsRequest {}
    response ListShareGroupsResponse {
        error_code: Code,
        groups: Vec<ListedShareGroup>,
    }
    response ListedShareGroup {
        name: String,
        /// The topics that the group has subscribed to, whether or not it has start offsets in them.
        topics: Vec<String>,
    }
}

message! {
    request ExportAccessRequest {}
    request ImportAccessRequest<'a> {
        /// A list of `walrus_security::access::Change` in JSON.
        changes: &'a [u8],
    }
    response AccessResponse {
        error_code: Code,
        error_message: String,
        /// As in [`ImportAccessRequest`]. Only an export has any.
        changes: Vec<u8>,
    }
}
