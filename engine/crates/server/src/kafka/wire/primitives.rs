//! The encodings of numbers, booleans, strings, bytes and arrays.

use std::borrow::Cow;

use bytes::BufMut;

use super::{Decode, Encode, Malformed, Reader, STRING_BYTES_MAX, Uuid, Writer};

macro_rules! numbers {
    ($($type:ty),*) => {$(
        impl Decode<'_> for $type {
            fn decode(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
                reader.array().map(<$type>::from_be_bytes)
            }
        }

        impl Encode for $type {
            fn encode(&self, writer: &mut Writer<'_>) {
                writer.out.extend_from_slice(&self.to_be_bytes());
            }
        }
    )*};
}

numbers!(i8, i16, u16, i32, i64, f64, Uuid);

impl Decode<'_> for bool {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        reader.read::<i8>().map(|byte| byte != 0)
    }
}

impl<'a> Decode<'a> for Option<&'a str> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        match reader.length::<i16>()? {
            None => Ok(None),
            Some(length @ ..=STRING_BYTES_MAX) => str::from_utf8(reader.take(length)?).map(Some).map_err(|_| Malformed),
            Some(_) => Err(Malformed),
        }
    }
}

impl<'a> Decode<'a> for Option<&'a [u8]> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        reader.length::<i32>()?.map(|length| reader.take(length)).transpose()
    }
}

impl<'a, T: Decode<'a>> Decode<'a> for Option<Vec<T>> {
    /// Allocates as elements are parsed, because the declared length cannot be trusted.
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        let Some(count) = reader.length::<i32>()? else { return Ok(None) };
        reader.elements_left = reader.elements_left.checked_sub(count).ok_or(Malformed)?;
        let mut list = Vec::new();
        for _ in 0..count {
            list.push(reader.read()?);
        }
        Ok(Some(list))
    }
}

impl<'a> Decode<'a> for &'a str {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        reader.read::<Option<Self>>()?.ok_or(Malformed)
    }
}

impl<'a> Decode<'a> for &'a [u8] {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        reader.read::<Option<Self>>()?.ok_or(Malformed)
    }
}

impl<'a, T: Decode<'a>> Decode<'a> for Vec<T> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        reader.read::<Option<Self>>()?.ok_or(Malformed)
    }
}

impl Encode for bool {
    fn encode(&self, writer: &mut Writer<'_>) {
        writer.out.put_u8(u8::from(*self));
    }
}

macro_rules! strings {
    ($($type:ty),*) => {$(
        impl Encode for $type {
            fn encode(&self, writer: &mut Writer<'_>) {
                writer.string(Some(&**self));
            }
        }

        impl Encode for Option<$type> {
            fn encode(&self, writer: &mut Writer<'_>) {
                writer.string(self.as_deref());
            }
        }
    )*};
}

strings!(&str, String, Cow<'_, str>);

impl Encode for &[u8] {
    fn encode(&self, writer: &mut Writer<'_>) {
        writer.length(Some(self.len()));
        writer.out.put_slice(self);
    }
}

impl Encode for Vec<u8> {
    fn encode(&self, writer: &mut Writer<'_>) {
        self.as_slice().encode(writer);
    }
}

impl<T: Encode> Encode for Vec<T> {
    fn encode(&self, writer: &mut Writer<'_>) {
        writer.length(Some(self.len()));
        self.iter().for_each(|element| element.encode(writer));
    }

    fn is_absent(&self) -> bool {
        self.is_empty()
    }
}
