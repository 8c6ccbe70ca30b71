//! Encodes and decodes the primitive types of the Kafka protocol. Integers are big-endian.

use bytes::BufMut;
use walrus_common::types::NodeId;

/// Returns a node id as Kafka encodes it. Node ids are below 65536, so they fit.
pub(super) fn broker_id(node_id: NodeId) -> i32 {
    node_id.0 as i32
}

/// The encoding of strings, arrays and structures, which depends on the API version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Encoding {
    /// Strings have an `i16` length prefix, bytes and arrays an `i32` prefix. A length of −1 means null.
    Plain,
    /// The encoding of Kafka's "flexible" versions. A length is a varint of the length plus one, and 0 means null. Each
    /// structure ends with tagged fields, which are all optional.
    Compact,
}

impl Encoding {
    pub(super) fn put_string(self, out: &mut Vec<u8>, text: &str) {
        match self {
            Encoding::Plain => put_string(out, text),
            Encoding::Compact => {
                self.put_count(out, text.len());
                out.put_slice(text.as_bytes());
            }
        }
    }

    pub(super) fn put_null_string(self, out: &mut Vec<u8>) {
        match self {
            Encoding::Plain => put_null_string(out),
            Encoding::Compact => out.put_u8(0),
        }
    }

    /// Writes the length of an array.
    pub(super) fn put_count(self, out: &mut Vec<u8>, count: usize) {
        if self == Encoding::Plain {
            return put_count(out, count);
        }
        let mut rest = count + 1;
        while rest >= 0x80 {
            out.put_u8(rest as u8 | 0x80);
            rest >>= 7;
        }
        out.put_u8(rest as u8);
    }

    /// Ends a structure with an empty set of tagged fields.
    pub(super) fn put_end(self, out: &mut Vec<u8>) {
        if self == Encoding::Compact {
            out.put_u8(0);
        }
    }
}

/// The error for a request that is truncated or contains an invalid value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the request is malformed")]
pub(super) struct Malformed;

/// A cursor over the unparsed rest of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reader<'a> {
    rest: &'a [u8],
    pub(super) encoding: Encoding,
}

impl<'a> Reader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Reader { rest: bytes, encoding: Encoding::Plain }
    }

    fn take(&mut self, bytes: usize) -> Result<&'a [u8], Malformed> {
        let (taken, rest) = self.rest.split_at_checked(bytes).ok_or(Malformed)?;
        self.rest = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (taken, rest) = self.rest.split_first_chunk().ok_or(Malformed)?;
        self.rest = rest;
        Ok(*taken)
    }

    pub(super) fn i8(&mut self) -> Result<i8, Malformed> {
        self.array().map(i8::from_be_bytes)
    }

    pub(super) fn bool(&mut self) -> Result<bool, Malformed> {
        self.i8().map(|byte| byte != 0)
    }

    pub(super) fn i16(&mut self) -> Result<i16, Malformed> {
        self.array().map(i16::from_be_bytes)
    }

    pub(super) fn i32(&mut self) -> Result<i32, Malformed> {
        self.array().map(i32::from_be_bytes)
    }

    pub(super) fn i64(&mut self) -> Result<i64, Malformed> {
        self.array().map(i64::from_be_bytes)
    }

    pub(super) fn uuid(&mut self) -> Result<u128, Malformed> {
        self.array().map(u128::from_be_bytes)
    }

    fn varint(&mut self) -> Result<usize, Malformed> {
        let mut value = 0;
        for shift in (0..32).step_by(7) {
            let byte = self.i8()? as u8;
            value |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(Malformed)
    }

    /// Skips the tagged fields at the end of a structure.
    pub(super) fn end(&mut self) -> Result<(), Malformed> {
        if self.encoding == Encoding::Compact {
            for _ in 0..self.varint()? {
                let (_tag, length) = (self.varint()?, self.varint()?);
                self.take(length)?;
            }
        }
        Ok(())
    }

    /// Reads a length prefix, using `plain` in the plain encoding. Returns `None` for null.
    fn length(&mut self, plain: impl FnOnce(&mut Self) -> Result<i32, Malformed>) -> Result<Option<usize>, Malformed> {
        if self.encoding == Encoding::Compact {
            return Ok(self.varint()?.checked_sub(1));
        }
        match plain(self)? {
            -1 => Ok(None),
            length => usize::try_from(length).map(Some).map_err(|_| Malformed),
        }
    }

    pub(super) fn nullable_string(&mut self) -> Result<Option<&'a str>, Malformed> {
        let Some(length) = self.length(|body| body.i16().map(i32::from))? else { return Ok(None) };
        std::str::from_utf8(self.take(length)?).map(Some).map_err(|_| Malformed)
    }

    pub(super) fn string(&mut self) -> Result<&'a str, Malformed> {
        self.nullable_string()?.ok_or(Malformed)
    }

    pub(super) fn nullable_bytes(&mut self) -> Result<Option<&'a [u8]>, Malformed> {
        let Some(length) = self.length(Self::i32)? else { return Ok(None) };
        self.take(length).map(Some)
    }

    pub(super) fn bytes(&mut self) -> Result<&'a [u8], Malformed> {
        self.nullable_bytes()?.ok_or(Malformed)
    }

    /// Reads an array. It allocates as elements are parsed, because the declared length cannot be trusted.
    pub(super) fn nullable_list<T>(
        &mut self,
        mut element: impl FnMut(&mut Self) -> Result<T, Malformed>,
    ) -> Result<Option<Vec<T>>, Malformed> {
        let Some(count) = self.length(Self::i32)? else { return Ok(None) };
        let mut list = Vec::new();
        for _ in 0..count {
            list.push(element(self)?);
        }
        Ok(Some(list))
    }

    pub(super) fn list<T>(
        &mut self,
        element: impl FnMut(&mut Self) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, Malformed> {
        self.nullable_list(element)?.ok_or(Malformed)
    }
}

pub(super) fn put_string(out: &mut Vec<u8>, text: &str) {
    out.put_i16(text.len() as i16);
    out.put_slice(text.as_bytes());
}

pub(super) fn put_null_string(out: &mut Vec<u8>) {
    out.put_i16(-1);
}

pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_count(out, bytes.len());
    out.put_slice(bytes);
}

/// Writes the length of an array or byte string.
pub(super) fn put_count(out: &mut Vec<u8>, count: usize) {
    out.put_i32(count as i32);
}

/// Writes a response header with a placeholder for the length. Returns its position, for [`end_reply`].
pub(super) fn begin_reply(out: &mut Vec<u8>, correlation_id: i32) -> usize {
    let start = out.len();
    out.put_i32(0);
    out.put_i32(correlation_id);
    start
}

/// Fills in the length of the response at `start`. `more` is the number of bytes that will be sent separately after
/// `out`.
pub(super) fn end_reply(out: &mut [u8], start: usize, more: usize) {
    let length = (out.len() - start - 4 + more) as i32;
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}
