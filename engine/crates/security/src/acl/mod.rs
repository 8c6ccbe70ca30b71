//! Access control lists, with the model and the wire codes of Kafka's standard authorizer.
//!
//! An operation is allowed if some ACL allows it and none denies it. [`Rules`] makes that decision.

mod rules;
#[cfg(test)]
mod tests;

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

pub(crate) use self::rules::Index;
pub use self::rules::Rules;
use crate::principal::PREFIX;
use crate::{SecurityError, require};

/// Stands for every literal resource name, every host, and after `User:` for every principal.
pub const WILDCARD: &str = "*";
/// The only name of the cluster resource.
const CLUSTER_NAME: &str = "kafka-cluster";
/// Maximum length of a principal or a resource name.
pub(crate) const NAME_BYTES_MAX: usize = 1024;

/// Defines an enum whose discriminants are Kafka's wire codes.
macro_rules! wire_enum {
    ($(#[$doc:meta])* $name:ident, $what:literal { $($variant:ident = $code:literal,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum $name {
            $($variant = $code,)*
        }

        impl $name {
            pub const VALUES: &[$name] = &[$($name::$variant,)*];

            /// Returns Kafka's wire code.
            pub fn code(self) -> i8 {
                self as i8
            }

            pub fn from_code(code: i8) -> Result<Self, SecurityError> {
                Self::VALUES.iter().copied().find(|value| value.code() == code).ok_or_else(|| {
                    SecurityError(format!("an ACL cannot have the {} {code}; use one of {:?}", $what, Self::VALUES))
                })
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(match self {
                    $($name::$variant => stringify!($variant),)*
                })
            }
        }
    };
}

wire_enum! {
    /// The kind of thing that an ACL protects.
    ResourceType, "resource type" {
        Topic = 2,
        Group = 3,
        Cluster = 4,
        TransactionalId = 5,
    }
}

wire_enum! {
    /// How the name in an ACL is compared with that of a resource.
    PatternType, "pattern type" {
        Literal = 3,
        Prefixed = 4,
    }
}

wire_enum! {
    /// What a client does with a resource. `All` occurs only in ACLs.
    Operation, "operation" {
        All = 2,
        Read = 3,
        Write = 4,
        Create = 5,
        Delete = 6,
        Alter = 7,
        Describe = 8,
        ClusterAction = 9,
        DescribeConfigs = 10,
        AlterConfigs = 11,
        IdempotentWrite = 12,
    }
}

wire_enum! {
    /// The effect of an ACL.
    Permission, "permission type" {
        Deny = 2,
        Allow = 3,
    }
}

impl ResourceType {
    /// Returns the operations that apply to this type.
    pub fn operations(self) -> &'static [Operation] {
        use Operation::{
            Alter, AlterConfigs, ClusterAction, Create, Delete, Describe, DescribeConfigs, IdempotentWrite, Read, Write,
        };
        match self {
            Self::Topic => &[Read, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs],
            Self::Group => &[Read, Delete, Describe, DescribeConfigs, AlterConfigs],
            Self::Cluster => &[Create, Alter, Describe, ClusterAction, DescribeConfigs, AlterConfigs, IdempotentWrite],
            Self::TransactionalId => &[Write, Describe],
        }
    }
}

/// What a request acts on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource<'a> {
    Topic(&'a str),
    Group(&'a str),
    Cluster,
    TransactionalId(&'a str),
}

impl<'a> Resource<'a> {
    pub fn resource_type(self) -> ResourceType {
        match self {
            Resource::Topic(_) => ResourceType::Topic,
            Resource::Group(_) => ResourceType::Group,
            Resource::Cluster => ResourceType::Cluster,
            Resource::TransactionalId(_) => ResourceType::TransactionalId,
        }
    }

    pub fn name(self) -> &'a str {
        match self {
            Resource::Topic(name) | Resource::Group(name) | Resource::TransactionalId(name) => name,
            Resource::Cluster => CLUSTER_NAME,
        }
    }
}

/// One rule. ACLs sort by resource first, which is how `DescribeAcls` groups them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Acl {
    pub resource_type: ResourceType,
    /// A name, a prefix or [`WILDCARD`].
    pub resource_name: String,
    pub pattern_type: PatternType,
    /// `User:` followed by a name or [`WILDCARD`].
    pub principal: String,
    /// An IP address or [`WILDCARD`].
    pub host: String,
    pub operation: Operation,
    pub permission: Permission,
}

impl Acl {
    /// Rejects an ACL that is too long or whose names could never match.
    pub fn validate(&self) -> Result<(), SecurityError> {
        require(is_name(&self.resource_name), "a resource name must have 1 to 1024 bytes and no control characters")?;
        require(
            self.resource_type != ResourceType::Cluster || self.resource_name == CLUSTER_NAME,
            "the name of the cluster resource must be kafka-cluster",
        )?;
        require(
            self.principal.strip_prefix(PREFIX).is_some_and(is_name),
            "a principal must be User:NAME or User:*, with at most 1024 bytes and no control characters in NAME",
        )?;
        require(
            self.host == WILDCARD || self.host.parse::<IpAddr>().is_ok(),
            "the host of an ACL must be one IP address or *; host names and ranges are not supported",
        )
    }

    /// Returns true if the ACL's pattern includes the resource with this name.
    fn covers(&self, name: &str) -> bool {
        match self.pattern_type {
            PatternType::Literal => self.resource_name == name || self.resource_name == WILDCARD,
            PatternType::Prefixed => name.starts_with(&self.resource_name),
        }
    }
}

pub(crate) fn is_name(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control)
}

/// Selects ACLs, as in `DescribeAcls` and `DeleteAcls`. The numbers are wire codes or [`AclFilter::ANY`], and `None`
/// selects any text. A code that Kafka has and Walrus lacks, such as that of delegation tokens, selects nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AclFilter<'a> {
    pub resource_type: i8,
    pub resource_name: Option<&'a str>,
    /// May also be [`AclFilter::MATCH`].
    pub pattern_type: i8,
    pub principal: Option<&'a str>,
    pub host: Option<&'a str>,
    pub operation: i8,
    pub permission: i8,
}

impl Default for AclFilter<'_> {
    /// Selects every ACL.
    fn default() -> Self {
        AclFilter {
            resource_type: Self::ANY,
            resource_name: None,
            pattern_type: Self::ANY,
            principal: None,
            host: None,
            operation: Self::ANY,
            permission: Self::ANY,
        }
    }
}

impl AclFilter<'_> {
    /// The code that selects every value.
    pub const ANY: i8 = 1;
    /// The pattern type that selects every ACL that applies to the named resource: literal, wildcard and prefixed.
    pub const MATCH: i8 = 2;

    /// Rejects a filter with a code that Kafka does not define.
    pub fn validate(&self) -> Result<(), SecurityError> {
        let highest = [(self.resource_type, 7), (self.pattern_type, 4), (self.operation, 15), (self.permission, 3)];
        require(
            highest.iter().all(|(code, highest)| (Self::ANY..=*highest).contains(code)),
            "the ACL filter has an unknown resource type, pattern type, operation or permission type",
        )
    }

    pub fn matches(&self, acl: &Acl) -> bool {
        let is_code = |wanted, code| wanted == Self::ANY || wanted == code;
        let is_text = |wanted: Option<&str>, text: &str| wanted.is_none_or(|wanted| wanted == text);
        let is_pattern = match self.pattern_type {
            Self::MATCH => self.resource_name.is_none_or(|name| acl.covers(name)),
            wanted => is_code(wanted, acl.pattern_type.code()) && is_text(self.resource_name, &acl.resource_name),
        };
        is_pattern
            && is_code(self.resource_type, acl.resource_type.code())
            && is_code(self.operation, acl.operation.code())
            && is_code(self.permission, acl.permission.code())
            && is_text(self.principal, &acl.principal)
            && is_text(self.host, &acl.host)
    }
}
