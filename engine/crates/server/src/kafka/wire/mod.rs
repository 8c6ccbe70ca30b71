//! Encodes and decodes the types from which Kafka messages are built. Integers are big-endian.

#[cfg(feature = "testing")]
pub mod declared;
mod message;
mod primitives;
#[cfg(test)]
mod tests;

use bytes::BufMut;
use walrus_common::types::NodeId;

pub(super) use self::message::message;
use super::errors::Code;

/// Maximum length of a string in bytes, which is the most that the plain encoding can express. It applies to the
/// compact encoding too, because a string from one client, such as a group name, may have to be sent to another client
/// in the plain encoding.
const STRING_BYTES_MAX: usize = i16::MAX as usize;
/// Maximum total number of elements in the arrays of a request, unless [`Reader::allow_elements`] raises it. The size
/// limit of a request is not enough, because an element may take one byte there, but a hundred bytes of memory in the
/// response.
pub(super) const ELEMENTS_ALLOWED: usize = 1 << 18;

/// Returns a node id as Kafka encodes it. Node ids are below 65536, so they fit.
pub fn broker_id(node_id: NodeId) -> i32 {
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

/// The error for a request that is truncated or contains an invalid value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the request is malformed, or has more array elements than --max-partitions allows")]
pub struct Malformed;

/// A value in a request. It may borrow from the request's bytes.
pub trait Decode<'a>: Sized {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed>;
}

/// A value in a response.
pub trait Encode {
    fn encode(&self, writer: &mut Writer<'_>);

    /// Returns true if a tagged field with this value is left out.
    fn is_absent(&self) -> bool {
        false
    }

    /// Raises the field `throttle_time_ms` to at least this, if there is one.
    fn throttle(&mut self, _time_ms: i32) {}
}

/// A cursor over the unparsed rest of a request.
#[derive(Debug, Clone, Copy)]
pub struct Reader<'a> {
    rest: &'a [u8],
    elements_left: usize,
    pub(super) version: i16,
    pub(super) encoding: Encoding,
}

impl<'a> Reader<'a> {
    /// Creates a reader for version 0 in the plain encoding.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Reader { rest: bytes, elements_left: ELEMENTS_ALLOWED, version: 0, encoding: Encoding::Plain }
    }

    /// Returns a reader for other bytes of the same request.
    pub(super) fn over(self, bytes: &[u8]) -> Reader<'_> {
        Reader { rest: bytes, elements_left: self.elements_left, version: self.version, encoding: self.encoding }
    }

    /// Returns a reader for at most the next `bytes`.
    pub(super) fn first(self, bytes: usize) -> Self {
        self.over(&self.rest[..bytes.min(self.rest.len())])
    }

    /// Returns the number of unparsed bytes.
    pub(super) fn rest_bytes(&self) -> usize {
        self.rest.len()
    }

    /// Sets the number of elements that the remaining arrays may have in total.
    pub(super) fn allow_elements(&mut self, count: usize) {
        self.elements_left = count;
    }

    /// Returns the number of array elements in the `T` that comes next.
    pub(super) fn count_elements<T: Decode<'a>>(mut self) -> Result<usize, Malformed> {
        let allowed = self.elements_left;
        self.read::<T>()?;
        Ok(allowed - self.elements_left)
    }

    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(super) fn read<T: Decode<'a>>(&mut self) -> Result<T, Malformed> {
        T::decode(self)
    }

    pub(super) fn take(&mut self, bytes: usize) -> Result<&'a [u8], Malformed> {
        self.rest.split_off(..bytes).ok_or(Malformed)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (taken, rest) = self.rest.split_first_chunk().ok_or(Malformed)?;
        self.rest = rest;
        Ok(*taken)
    }

    fn varint(&mut self) -> Result<usize, Malformed> {
        let mut value = 0;
        for shift in (0..32).step_by(7) {
            let [byte] = self.array()?;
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
                let _tag = self.varint()?;
                let length = self.varint()?;
                self.take(length)?;
            }
        }
        Ok(())
    }

    /// Reads a length prefix, which is a `P` in the plain encoding. Returns `None` for null.
    pub(super) fn length<P: Decode<'a> + Into<i32>>(&mut self) -> Result<Option<usize>, Malformed> {
        if self.encoding == Encoding::Compact {
            return Ok(self.varint()?.checked_sub(1));
        }
        let length: i32 = self.read::<P>()?.into();
        if length == -1 { Ok(None) } else { usize::try_from(length).map(Some).map_err(|_| Malformed) }
    }
}

/// Appends a response to a buffer.
pub struct Writer<'a> {
    out: &'a mut Vec<u8>,
    /// The position in `out` and the size of each non-empty [`Records`] field.
    gaps: Vec<(usize, usize)>,
    /// The error codes that were written, for the metrics.
    pub(super) errors: Vec<Code>,
    pub(super) version: i16,
    encoding: Encoding,
}

impl<'a> Writer<'a> {
    pub(super) fn new(out: &'a mut Vec<u8>, version: i16, encoding: Encoding) -> Self {
        Writer { out, gaps: Vec::new(), errors: Vec::new(), version, encoding }
    }

    /// Returns the positions in the buffer at which the caller must insert records, each with their size.
    pub(super) fn into_gaps(self) -> Vec<(usize, usize)> {
        self.gaps
    }

    fn varint(&mut self, mut value: usize) {
        while value >= 0x80 {
            self.out.put_u8(value as u8 | 0x80);
            value >>= 7;
        }
        self.out.put_u8(value as u8);
    }

    /// Writes the length of an array or byte string. `None` means null.
    fn length(&mut self, length: Option<usize>) {
        match self.encoding {
            Encoding::Plain => self.out.put_i32(length.map_or(-1, |length| length as i32)),
            Encoding::Compact => self.varint(length.map_or(0, |length| length + 1)),
        }
    }

    /// Writes a string. One that is too long, such as an error message that quotes the request, is truncated.
    fn string(&mut self, text: Option<&str>) {
        let text = text.map(|text| &text[..text.floor_char_boundary(STRING_BYTES_MAX)]);
        match self.encoding {
            Encoding::Plain => self.out.put_i16(text.map_or(-1, |text| text.len() as i16)),
            Encoding::Compact => self.length(text.map(str::len)),
        }
        self.out.put_slice(text.unwrap_or_default().as_bytes());
    }

    /// Ends a structure with its tagged fields, in ascending order of tags. `None` is a field that is left out.
    pub(super) fn end(&mut self, tagged: &[Option<(usize, &dyn Encode)>]) {
        if self.encoding == Encoding::Plain {
            return;
        }
        self.varint(tagged.iter().flatten().count());
        for (tag, value) in tagged.iter().flatten() {
            let mut bytes = Vec::new();
            value.encode(&mut Writer::new(&mut bytes, self.version, self.encoding));
            self.varint(*tag);
            self.varint(bytes.len());
            self.out.put_slice(&bytes);
        }
    }
}

/// Record batches in a response. Only their length is encoded, so that they can be sent without being copied: see
/// [`Writer::into_gaps`].
#[derive(Default)]
pub struct Records {
    pub(super) bytes: usize,
}

impl Encode for Records {
    fn encode(&self, writer: &mut Writer<'_>) {
        writer.length(Some(self.bytes));
        if self.bytes > 0 {
            writer.gaps.push((writer.out.len(), self.bytes));
        }
    }
}

/// A part of a response that is built while it is encoded, so that thousands of them are never in memory at once.
pub struct Lazy<'a, T>(pub Box<dyn Fn() -> T + Send + Sync + 'a>);

impl<T: Encode> Encode for Lazy<'_, T> {
    fn encode(&self, writer: &mut Writer<'_>) {
        self.0().encode(writer);
    }
}

/// A tagged field that most responses leave out.
pub struct Tagged<T>(pub(super) Option<T>);

impl<T> Default for Tagged<T> {
    fn default() -> Self {
        Tagged(None)
    }
}

impl<T: Encode> Encode for Tagged<T> {
    fn encode(&self, writer: &mut Writer<'_>) {
        self.0.as_ref().expect("an absent field is not encoded").encode(writer);
    }

    fn is_absent(&self) -> bool {
        self.0.is_none()
    }
}

/// A structure that may be null. It is preceded by a byte, which is negative for null.
pub struct NullableStruct<T>(pub Option<T>);

impl<T> Default for NullableStruct<T> {
    fn default() -> Self {
        NullableStruct(None)
    }
}

impl<'a, T: Decode<'a>> Decode<'a> for NullableStruct<T> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        (reader.read::<i8>()? >= 0).then(|| reader.read()).transpose().map(NullableStruct)
    }
}

impl<T: Encode> Encode for NullableStruct<T> {
    fn encode(&self, writer: &mut Writer<'_>) {
        writer.out.put_i8(if self.0.is_some() { 1 } else { -1 });
        self.0.iter().for_each(|value| value.encode(writer));
    }
}

/// A UUID. Zero means none.
pub type Uuid = u128;
