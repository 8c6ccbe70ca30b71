//! Parses the header of a request, and writes the header of its response.

use walrus_common::records::PREFIX_BYTES;
use walrus_config::Config;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_context::metrics::Counters;
use walrus_security::quota::Entity;

use super::apis::Api;
use super::errors::Code;
use super::request_size;
use super::wire::{Decode, Encode, Encoding, Malformed, Reader, Writer};
use crate::connection::Close;

/// The part of a request's header that its response depends on.
#[derive(Debug, Clone, Copy)]
pub struct Header {
    pub api: Api,
    pub(super) version: i16,
    /// The version whose fields are read and written. It is 0 for an unsupported version of `ApiVersions`.
    wire_version: i16,
    encoding: Encoding,
    correlation_id: i32,
}

impl Header {
    /// Appends a response with its length prefix and header, and counts the request. Returns the gaps for its records:
    /// see [`Writer::into_gaps`].
    pub(super) fn put_response(
        self,
        counters: &Counters,
        out: &mut Vec<u8>,
        response: &dyn Encode,
    ) -> Vec<(usize, usize)> {
        let start = out.len();
        out.extend_from_slice(&[0; PREFIX_BYTES]);
        let mut writer = Writer::new(out, self.wire_version, self.encoding);
        self.correlation_id.encode(&mut writer);
        // The response header of `ApiVersions` never has tagged fields, because a client has to parse it before it
        // knows which version the response has.
        if self.api != Api::Versions {
            writer.end(&[]);
        }
        response.encode(&mut writer);
        self.count(counters, writer.errors.iter().copied());
        let gaps = writer.into_gaps();
        let length = out.len() - start - PREFIX_BYTES + gaps.iter().map(|(_, bytes)| bytes).sum::<usize>();
        out[start..start + PREFIX_BYTES].copy_from_slice(&(length as i32).to_be_bytes());
        gaps
    }

    /// Counts the request as answered. Each error code counts once, however many partitions of the response have it.
    pub(super) fn count(self, counters: &Counters, codes: impl Iterator<Item = Code>) {
        let api = counters.kafka.apis.get(self.api);
        api.add_requests(1);
        let mut counted = Vec::new();
        for code in codes {
            if code != Code::None && !counted.contains(&code) {
                counted.push(code);
                api.add_errors(code, 1);
            }
        }
    }
}

/// Returns the client id in a frame that may be incomplete, or `None` if the id has not arrived yet. A null id is
/// returned as empty. An id that is longer than a quota can name is truncated to one byte more than that limit, so that
/// it still matches no such quota.
pub(super) fn peek_client_id(frame: &[u8]) -> Option<&[u8]> {
    // The API key, the version and the correlation id come first.
    let (length, rest) = frame.get(PREFIX_BYTES + 8..)?.split_first_chunk()?;
    let length = usize::try_from(i16::from_be_bytes(*length)).unwrap_or(0);
    rest.get(..length.min(Entity::CLIENT_ID_BYTES_MAX + 1))
}

/// A parsed request header and the unparsed body.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    pub header: Header,
    pub(super) client_id: Option<&'a str>,
    body: Reader<'a>,
}

impl<'a> Request<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Result<Self, Close> {
        let mut body = Reader::new(bytes);
        let key: i16 = body.read()?;
        let version: i16 = body.read()?;
        let correlation_id: i32 = body.read()?;

        let (api, wire_version, encoding) = match Api::find(key, version) {
            Some((api, encoding)) => (api, version, encoding),
            // `ApiVersions` gets a response even in an unsupported version, so that the client learns which to use.
            None if key == Api::Versions as i16 => (Api::Versions, 0, Encoding::Plain),
            None => {
                let text = format!("unsupported request: API key {key}, version {version}");
                return Err(Close::Rejected(BrokerError::new(ErrorKind::BadRequest, text)));
            }
        };

        // The client id always has the plain encoding.
        let client_id = body.read()?;
        body.version = wire_version;
        body.encoding = encoding;
        body.end()?;
        Ok(Request { header: Header { api, version, wire_version, encoding, correlation_id }, client_id, body })
    }

    /// Allows as many array elements as a request of this size may have.
    pub(super) fn with_limits(mut self, config: &Config, bytes: usize) -> Self {
        self.body.allow_elements(request_size::elements_max(config, bytes));
        self
    }

    pub(super) fn body(self) -> Reader<'a> {
        self.body
    }

    /// Returns the number of array elements in the body.
    pub fn count_elements<T: Decode<'a>>(self) -> Result<usize, Malformed> {
        self.body.count_elements::<T>()
    }

    /// Decodes the body. Trailing bytes are ignored, as in Kafka; librdkafka sends some after a `Metadata` request.
    pub fn decode<T: Decode<'a>>(mut self) -> Result<T, Malformed> {
        self.body.read()
    }
}

impl From<Malformed> for Close {
    fn from(malformed: Malformed) -> Self {
        Close::Rejected(BrokerError::new(ErrorKind::BadRequest, malformed.to_string()))
    }
}
