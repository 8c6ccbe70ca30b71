//! Checks the permissions of Kafka requests. `docs/reference/acls.md` lists what each one needs.
//!
//! Requests declare the names of topics and groups as [`Guarded`], which yields the name only through a check. A
//! handler therefore cannot look a name up and forget the permission. Permissions on the whole cluster are checked
//! before the handler runs, by the table in `walrus-handlers`.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash, Hasher};

use walrus_context::access::{Operation, Resource, Session};
use walrus_coordinators::groups::GroupError;

use super::errors::{ApiError, Code, api_error};
use super::wire::{Decode, Malformed, Reader};

/// Like [`Session::require`], with Kafka's error.
#[inline]
pub fn require(session: &Session, operation: Operation, resource: Resource<'_>) -> Result<(), ApiError> {
    session.require(operation, resource).map_err(|rejection| api_error(&rejection))
}

/// The name of a topic, group or transactional id in a request, which the client may have no permission for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Guarded<'a>(&'a str);

impl<'a> Guarded<'a> {
    /// Returns the name of a topic if the operation is allowed on it.
    #[inline]
    pub fn topic(self, session: &Session, operation: Operation) -> Result<&'a str, ApiError> {
        require(session, operation, Resource::Topic(self.0))?;
        // Inside the broker, `orders/3` is a partition of `orders`, to which other ACLs apply.
        if self.0.contains('/') {
            return Err((Code::UnknownTopicOrPartition, "a topic name cannot contain /".into()));
        }
        Ok(self.0)
    }

    /// Returns the name of a topic if the client may create it. The caller must validate it.
    pub fn new_topic(self, session: &Session) -> Result<&'a str, ApiError> {
        session.require_create(self.0).map(|()| self.0).map_err(|rejection| api_error(&rejection))
    }

    /// Returns the name of a group if the operation is allowed on it.
    pub fn group(self, session: &Session, operation: Operation) -> Result<&'a str, GroupError> {
        session.require(operation, Resource::Group(self.0)).map(|()| self.0).map_err(|_| GroupError::Forbidden)
    }

    /// Returns a transactional id if the operation is allowed on it.
    pub fn transactional_id(self, session: &Session, operation: Operation) -> Result<&'a str, ApiError> {
        require(session, operation, Resource::TransactionalId(self.0)).map(|()| self.0)
    }

    /// Returns the name of a broker if the operation is allowed on the cluster.
    pub fn node(self, session: &Session, operation: Operation) -> Result<&'a str, ApiError> {
        require(session, operation, Resource::Cluster).map(|()| self.0)
    }

    /// Returns the name without a check, so that the response can repeat it. Never look anything up by it.
    pub fn echo(self) -> &'a str {
        self.0
    }
}

/// A [`Guarded`] name that outlives its request.
#[derive(PartialEq, Eq)]
pub(super) struct OwnedGuarded {
    /// The hash of the name, computed once. A name can have 32 KiB, and would otherwise be hashed again for each of the
    /// topic's partitions, whose keys in a hash table include it.
    hash: u64,
    name: Box<str>,
}

impl Hash for OwnedGuarded {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hash);
    }
}

impl OwnedGuarded {
    pub(super) fn get(&self) -> Guarded<'_> {
        Guarded(&self.name)
    }
}

impl From<Guarded<'_>> for OwnedGuarded {
    fn from(name: Guarded<'_>) -> Self {
        // This hash can use a fixed key, because the hash table hashes the result again with its own random key.
        OwnedGuarded { hash: BuildHasherDefault::<DefaultHasher>::default().hash_one(name.0), name: name.0.into() }
    }
}

impl<'a> Decode<'a> for Guarded<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        reader.read().map(Guarded)
    }
}

impl<'a> Decode<'a> for Option<Guarded<'a>> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        Ok(reader.read::<Option<&str>>()?.map(Guarded))
    }
}
