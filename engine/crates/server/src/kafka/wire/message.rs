//! The macro that turns the declaration of a Kafka message into a struct with its decoder or encoder.

/// Declares the structures of Kafka messages. A `request` structure implements `Decode`. A `response` structure
/// implements `Encode`, and `Default` for the fields that a handler does not set.
///
/// ```text
/// message! {
///     response ExampleResponse<'a> {
///         name: &'a str,                         // in every version
///         rack: Option<&'a str> [1..],           // from version 1; nullable
///         epoch: i32 [2..=5] = -1,               // with a default other than zero or empty
///         features: Vec<Feature> [3.., tag 0],   // a tagged field
///     }
/// }
/// ```
///
/// A field that the request's version lacks has its default; one that the response's version lacks is left out.
/// Tagged fields are optional in the protocol, so responses declare only those that Walrus sets, and requests skip all.
macro_rules! message {
    (
        @request $name:ident $(<$lifetime:lifetime>)? {
            $($(#[$field_doc:meta])* $field:ident: $type:ty $([$versions:expr])? $(= $default:expr)?,)*
        }
    ) => {
        impl<'a> $crate::kafka::wire::Decode<'a> for $name $(<$lifetime>)? {
            fn decode(
                reader: &mut $crate::kafka::wire::Reader<'a>,
            ) -> Result<Self, $crate::kafka::wire::Malformed> {
                let decoded = $name {$(
                    $field: if message!(@has reader.version $(, $versions)?) {
                        reader.read()?
                    } else {
                        message!(@default $($default)?)
                    },
                )*};
                reader.end()?;
                Ok(decoded)
            }
        }
    };
    (
        @response $name:ident $(<$lifetime:lifetime>)? {
            $(
                $(#[$field_doc:meta])*
                $field:ident: $type:ty $([$versions:expr $(, tag $tag:literal)?])? $(= $default:expr)?,
            )*
        }
    ) => {
        impl $(<$lifetime>)? Default for $name $(<$lifetime>)? {
            fn default() -> Self {
                $name { $($field: message!(@default $($default)?),)* }
            }
        }

        impl $(<$lifetime>)? $crate::kafka::wire::Encode for $name $(<$lifetime>)? {
            fn encode(&self, writer: &mut $crate::kafka::wire::Writer<'_>) {
                use $crate::kafka::wire::Encode;
                $(
                    if message!(@has writer.version $(, $versions $(, tag $tag)?)?) {
                        Encode::encode(&self.$field, writer);
                    }
                )*
                writer.end(&[$($($(
                    (($versions).contains(&writer.version) && !Encode::is_absent(&self.$field))
                        .then_some(($tag, &self.$field as &dyn Encode)),
                )?)?)*]);
            }

            fn throttle(&mut self, _time_ms: i32) {
                $(message!(@throttle $field, self.$field, _time_ms);)*
            }
        }
    };
    (
        @struct $(#[$doc:meta])* $name:ident $(<$lifetime:lifetime>)? {
            $(
                $(#[$field_doc:meta])*
                $field:ident: $type:ty $([$versions:expr $(, tag $tag:literal)?])? $(= $default:expr)?,
            )*
        }
    ) => {
        $(#[$doc])*
        #[allow(dead_code, reason = "a field must be decoded even if no handler reads it")]
        #[allow(clippy::struct_field_names, reason = "the names are Kafka's")]
        pub struct $name $(<$lifetime>)? {
            $($(#[$field_doc])* pub $field: $type,)*
        }

        #[cfg(feature = "testing")]
        impl $(<$lifetime>)? $crate::kafka::wire::declared::Declared for $name $(<$lifetime>)? {
            fn declared() -> $crate::kafka::wire::declared::Type {
                #[allow(unused_imports, reason = "a request may have no fields")]
                use $crate::kafka::wire::declared::{Declared, Field, Type};
                Type::Struct(vec![$(Field {
                    name: stringify!($field),
                    kind: <$type as Declared>::declared(),
                    is_in: |_version| message!(@has _version $(, $versions)?),
                    tag: None $($(.or(Some($tag)))?)?,
                    default: 0 $(+ i64::from($default))?,
                },)*])
            }
        }
    };
    // Tests whether a version has the field among its untagged ones.
    (@has $version:expr) => { true };
    (@has $version:expr, $versions:expr) => { ($versions).contains(&$version) };
    (@has $version:expr, $versions:expr, tag $tag:literal) => { false };
    (@throttle throttle_time_ms, $place:expr, $time_ms:expr) => { $place = $place.max($time_ms) };
    (@throttle $other:ident, $place:expr, $time_ms:expr) => {};
    (@default) => { Default::default() };
    (@default $default:expr) => { $default };
    ($($(#[$doc:meta])* $kind:ident $name:ident $(<$lifetime:lifetime>)? { $($fields:tt)* })*) => {$(
        message!(@struct $(#[$doc])* $name $(<$lifetime>)? { $($fields)* });
        message!(@$kind $name $(<$lifetime>)? { $($fields)* });
    )*};
}

pub(crate) use message;
