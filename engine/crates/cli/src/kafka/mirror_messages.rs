//! The requests for mirrors, backups and other copies, which Walrus adds to the Kafka protocol. They are public for the
//! broker's tests.

use anyhow::{Result, ensure};
use bytes::{Buf, BufMut, Bytes};
use kafka_protocol::protocol::buf::{ByteBuf, ByteBufMut};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Message, Request, VersionRange};

/// A value in Kafka's encoding without tagged fields. `kafka_protocol` does not export its own encoders.
trait Field: Sized {
    fn write(&self, out: &mut impl BufMut, version: i16) -> Result<()>;
    fn read(input: &mut impl Buf, version: i16) -> Result<Self>;
}

macro_rules! numbers {
    ($($type:ty),*) => {$(
        impl Field for $type {
            fn write(&self, out: &mut impl BufMut, _: i16) -> Result<()> {
                out.put_slice(&self.to_be_bytes());
                Ok(())
            }

            fn read(input: &mut impl Buf, _: i16) -> Result<Self> {
                let mut bytes = [0; size_of::<Self>()];
                input.try_copy_to_slice(&mut bytes)?;
                Ok(Self::from_be_bytes(bytes))
            }
        }
    )*};
}

numbers!(i8, i16, i32, i64);

impl Field for bool {
    fn write(&self, out: &mut impl BufMut, version: i16) -> Result<()> {
        i8::from(*self).write(out, version)
    }

    fn read(input: &mut impl Buf, version: i16) -> Result<Self> {
        Ok(i8::read(input, version)? != 0)
    }
}

impl Field for String {
    fn write(&self, out: &mut impl BufMut, _: i16) -> Result<()> {
        out.put_i16(self.len().try_into()?);
        out.put_slice(self.as_bytes());
        Ok(())
    }

    fn read(input: &mut impl Buf, version: i16) -> Result<Self> {
        Ok(String::from_utf8(take(i16::read(input, version)?.try_into()?, input)?.into())?)
    }
}

impl Field for Bytes {
    fn write(&self, out: &mut impl BufMut, _: i16) -> Result<()> {
        out.put_i32(self.len().try_into()?);
        out.put_slice(self);
        Ok(())
    }

    fn read(input: &mut impl Buf, version: i16) -> Result<Self> {
        take(i32::read(input, version)?.try_into()?, input)
    }
}

impl<T: Field> Field for Vec<T> {
    fn write(&self, out: &mut impl BufMut, version: i16) -> Result<()> {
        out.put_i32(self.len().try_into()?);
        self.iter().try_for_each(|element| element.write(out, version))
    }

    fn read(input: &mut impl Buf, version: i16) -> Result<Self> {
        (0..i32::read(input, version)?).map(|_| T::read(input, version)).collect()
    }
}

fn take(length: usize, input: &mut impl Buf) -> Result<Bytes> {
    ensure!(length <= input.remaining(), "the message is truncated");
    Ok(input.copy_to_bytes(length))
}

/// Declares structures. A request also names its API key and its response. `[N..]` marks a field that version N
/// has added.
macro_rules! messages {
    (@has $version:ident) => { true };
    (@has $version:ident $versions:expr) => { ($versions).contains(&$version) };
    (@header) => { 0 };
    (@header $key:literal) => { 1 };
    ($(
        $(#[$doc:meta])* $name:ident $(= $key:literal -> $response:ident)? {
            $($(#[$field_doc:meta])* $field:ident: $type:ty $([$versions:expr])?,)*
        }
    )*) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, Default)]
        pub struct $name {
            $($(#[$field_doc])* pub $field: $type,)*
        }

        #[allow(unused_variables, unused_mut, reason = "a request may have no fields")]
        impl Field for $name {
            fn write(&self, out: &mut impl BufMut, version: i16) -> Result<()> {
                $(if messages!(@has version $($versions)?) {
                    self.$field.write(out, version)?;
                })*
                Ok(())
            }

            fn read(input: &mut impl Buf, version: i16) -> Result<Self> {
                let mut message = $name::default();
                $(if messages!(@has version $($versions)?) {
                    message.$field = Field::read(input, version)?;
                })*
                Ok(message)
            }
        }

        impl Encodable for $name {
            fn encode<B: ByteBufMut>(&self, out: &mut B, version: i16) -> Result<()> {
                self.write(out, version)
            }

            fn compute_size(&self, version: i16) -> Result<usize> {
                let mut out = Vec::new();
                self.write(&mut out, version).map(|()| out.len())
            }
        }

        impl Decodable for $name {
            fn decode<B: ByteBuf>(input: &mut B, version: i16) -> Result<Self> {
                Self::read(input, version)
            }
        }

        impl Message for $name {
            const VERSIONS: VersionRange = VersionRange { min: 0, max: 1 };
            const DEPRECATED_VERSIONS: Option<VersionRange> = None;
        }

        impl HeaderVersion for $name {
            fn header_version(_: i16) -> i16 {
                messages!(@header $($key)?)
            }
        }

        $(impl Request for $name {
            const KEY: i16 = $key;
            type Response = $response;
        })?
    )*};
}

messages! {
    /// Creates a mirror of `source`, unless it exists.
    CreateMirrorRequest = 250 -> MirrorResponse {
        topic: String,
        source: String,
        /// The `key=value` pairs of `REGISTER`, separated by spaces.
        register: String,
        settings: Vec<MirrorSetting>,
    }
    /// One of Kafka's topic settings.
    MirrorSetting {
        name: String,
        value: String,
    }
    DescribeMirrorRequest = 251 -> MirrorResponse {
        topic: String,
    }
    /// Makes a mirror an ordinary topic, unless it is one already.
    PromoteMirrorRequest = 253 -> MirrorResponse {
        topic: String,
        source: String,
        /// Empty, or the offset up to which each partition has been copied.
        ends: Vec<i64> [1..],
    }
    MirrorResponse {
        error_code: i16,
        error_message: String,
        /// Empty if the topic was not created as a mirror.
        source: String,
        promoted: bool,
        partitions: i32,
        batch_bytes_max: i32,
        /// The ends that the promotion has stored, if any.
        ends: Vec<i64> [1..],
    }
    /// Appends the batches that begin at the end of their partition, and ignores the others.
    AppendToMirrorRequest = 252 -> AppendToMirrorResponse {
        topic: String,
        source: String,
        /// At most 1,000.
        partitions: Vec<PartitionCopies>,
    }
    PartitionCopies {
        index: i32,
        /// Consecutive batches. Without any, the request only asks for the end.
        batches: Bytes,
    }
    AppendToMirrorResponse {
        partitions: Vec<PartitionEnd>,
    }
    PartitionEnd {
        index: i32,
        error_code: i16,
        error_message: String,
        /// The offset at which the next batch must begin. Everything before it is committed.
        end: i64,
        /// The offset before which retention would delete the records after a promotion. 0 if the request had batches.
        expired_end: i64,
    }
    /// Succeeds once a write quorum has fsynced these acknowledged records, and fails if some may be lost.
    FsyncRecordsRequest = 254 -> FsyncRecordsResponse {
        topic: String,
        partition: i32,
        start: i64,
        /// The offset after the last record.
        end: i64,
    }
    FsyncRecordsResponse {
        error_code: i16,
        error_message: String,
    }
    /// Lists the share groups that the node coordinates, including those that have only settings.
    ListShareGroupsRequest = 247 -> ListShareGroupsResponse {}
    ListShareGroupsResponse {
        error_code: i16,
        groups: Vec<ListedShareGroup>,
    }
    ListedShareGroup {
        name: String,
        /// The topics that the group has subscribed to, whether or not it has start offsets in them.
        topics: Vec<String>,
    }
    /// Reads the users with their credentials, the ACLs and the quotas.
    ExportAccessRequest = 248 -> AccessResponse {}
    /// Adds a part of an export to the cluster.
    ImportAccessRequest = 249 -> AccessResponse {
        /// A list of [`walrus_security::access::Change`] in JSON.
        changes: Bytes,
    }
    AccessResponse {
        error_code: i16,
        error_message: String,
        /// As in [`ImportAccessRequest`]. Only an export has any.
        changes: Bytes,
    }
}
