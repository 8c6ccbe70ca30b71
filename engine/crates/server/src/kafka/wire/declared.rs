//! Exposes the declarations of `message!` as data, so that a test can compare them with Kafka's schemas.

use std::borrow::Cow;

use super::{Lazy, NullableStruct, Records, Tagged, Uuid};
use crate::kafka::authorize::Guarded;
use crate::kafka::errors::Code;
use crate::kafka::handler::{Outcome, RequestContext};

pub enum Type {
    /// A type with this name in Kafka's schemas.
    Named(&'static str),
    Nullable(Box<Type>),
    Array(Box<Type>),
    Struct(Vec<Field>),
}

pub struct Field {
    pub name: &'static str,
    pub kind: Type,
    /// Returns true if a version has the field.
    pub is_in: fn(i16) -> bool,
    pub tag: Option<u64>,
    /// The default of a number or boolean, and 0 for other types.
    pub default: i64,
}

pub trait Declared {
    fn declared() -> Type;
}

#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(in crate::kafka) fn pair<Request: Declared, Response: Declared>() -> [Type; 2] {
    [Request::declared(), Response::declared()]
}

/// Returns the declarations of the request that a handler takes, and of the response that it returns.
pub fn messages_of<R: Declared, T: Declared, F: Future<Output: Outcome<Response = T>>>(
    _handler: impl FnOnce(&'static RequestContext<'static>, R) -> F,
) -> [Type; 2] {
    pair::<R, T>()
}

macro_rules! named {
    ($($type:ty => $name:literal,)*) => {$(
        impl Declared for $type {
            fn declared() -> Type {
                Type::Named($name)
            }
        }
    )*};
}

named! {
    bool => "bool",
    i8 => "int8",
    i16 => "int16",
    Code => "int16",
    u16 => "uint16",
    i32 => "int32",
    i64 => "int64",
    f64 => "float64",
    Uuid => "uuid",
    &str => "string",
    Guarded<'_> => "string",
    String => "string",
    Cow<'_, str> => "string",
    &[u8] => "bytes",
    Vec<u8> => "bytes",
    Records => "bytes",
}

impl<T: Declared> Declared for Option<T> {
    fn declared() -> Type {
        Type::Nullable(Box::new(T::declared()))
    }
}

impl<T: Declared> Declared for Vec<T> {
    fn declared() -> Type {
        Type::Array(Box::new(T::declared()))
    }
}

impl<T: Declared> Declared for Lazy<'_, T> {
    fn declared() -> Type {
        T::declared()
    }
}

impl<T: Declared> Declared for Tagged<T> {
    fn declared() -> Type {
        T::declared()
    }
}

impl<T: Declared> Declared for NullableStruct<T> {
    fn declared() -> Type {
        Option::<T>::declared()
    }
}
