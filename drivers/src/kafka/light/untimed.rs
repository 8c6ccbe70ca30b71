//! Encodes and decodes the requests that are not timed with `kafka-protocol`, which allocates and is built unoptimised.
//!
//! Callers name the API and the type of its response, because the crate's trait `Request` needs its feature `broker`.
//! That would compile the encoders of all responses and the decoders of all requests too.

use kafka_protocol::messages::TopicName;
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, StrBytes};

use super::wire::{self, Api, Failure, NO_TAGS, Reader};

/// The versions of the headers that end with tagged fields (KIP-482).
const TAGGED_REQUEST_HEADER: i16 = 2;
const TAGGED_RESPONSE_HEADER: i16 = 1;

/// Returns a request with its length and its header.
pub(super) fn encode<R: Encodable + HeaderVersion>(api: Api, request: &R) -> Vec<u8> {
    let mut out = Vec::new();
    wire::begin_request(&mut out, api);
    if R::header_version(api.version) == TAGGED_REQUEST_HEADER {
        out.push(NO_TAGS);
    }
    request.encode(&mut out, api.version).expect("a request sets only fields of its version");
    wire::end_request(&mut out);
    out
}

/// Decodes a response from the end of its correlation id on.
pub(super) fn decode<R: Decodable + HeaderVersion>(api: Api, mut response: Reader<'_>) -> Result<R, Failure> {
    if R::header_version(api.version) == TAGGED_RESPONSE_HEADER {
        response.skip_tags()?;
    }
    R::decode(&mut response.0, api.version).map_err(|error| Failure::Undecodable(api.key, error.to_string()))
}

/// Returns the answer for the only topic, partition or resource of a request.
pub(super) fn only<T>(answers: &[T]) -> Result<&T, Failure> {
    match answers {
        [answer] => Ok(answer),
        _ => Err(Failure::Invalid("the broker's response does not match the request")),
    }
}

pub(super) fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

pub(super) fn topic_name(name: &str) -> TopicName {
    TopicName(text(name))
}
