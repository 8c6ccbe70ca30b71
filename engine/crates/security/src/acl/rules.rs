//! ACLs compiled into lookup tables.
//!
//! There is one table per principal and host that some ACL names, and all connections share them. At most four apply to
//! a connection, because both the principal and the host may be the wildcard. A check costs one hash lookup per table,
//! plus one per distinct prefix length, however many ACLs there are. No result depends on the order of a hash map.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::ops::BitOr;
use std::sync::Arc;

use super::{Acl, Operation, PatternType, Permission, Resource, ResourceType, WILDCARD};
use crate::Principal;
use crate::principal::PREFIX;

/// The allowed and the denied operations, with one bit per wire code.
#[derive(Debug, Clone, Copy, Default)]
struct Verdicts {
    allowed: u16,
    denied: u16,
}

fn bit(operation: Operation) -> u16 {
    1 << operation.code()
}

impl Verdicts {
    fn of(acl: &Acl) -> Self {
        let named = if acl.operation == Operation::All { u16::MAX } else { bit(acl.operation) };
        let implied = match acl.operation {
            Operation::Read | Operation::Write | Operation::Delete | Operation::Alter => bit(Operation::Describe),
            Operation::AlterConfigs => bit(Operation::DescribeConfigs),
            _ => 0,
        };
        match acl.permission {
            Permission::Allow => Verdicts { allowed: named | implied, denied: 0 },
            Permission::Deny => Verdicts { allowed: 0, denied: named },
        }
    }

    fn permits(self, operation: Operation) -> bool {
        self.allowed & !self.denied & bit(operation) != 0
    }
}

impl BitOr for Verdicts {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Verdicts { allowed: self.allowed | other.allowed, denied: self.denied | other.denied }
    }
}

/// The ACLs of one principal, host and resource type.
#[derive(Debug, Default)]
struct Patterns {
    wildcard: Verdicts,
    literals: HashMap<String, Verdicts>,
    prefixes: HashMap<String, Verdicts>,
    prefix_lengths: BTreeSet<usize>,
    /// The operations that at least one pattern allows.
    allowed_somewhere: u16,
}

impl Patterns {
    fn add(&mut self, acl: &Acl) {
        let name = &acl.resource_name;
        let verdicts = Verdicts::of(acl);
        let entry = match acl.pattern_type {
            PatternType::Literal if name == WILDCARD => &mut self.wildcard,
            PatternType::Literal => self.literals.entry(name.clone()).or_default(),
            PatternType::Prefixed => {
                self.prefix_lengths.insert(name.len());
                self.prefixes.entry(name.clone()).or_default()
            }
        };
        *entry = *entry | verdicts;
        self.allowed_somewhere |= verdicts.allowed;
    }

    /// Returns what holds for every name that starts with `prefix`.
    fn for_prefix(&self, prefix: &str) -> Verdicts {
        let lengths = self.prefix_lengths.range(..=prefix.len());
        let found = lengths.filter_map(|length| self.prefixes.get(prefix.get(..*length)?));
        found.fold(self.wildcard, |all, verdicts| all | *verdicts)
    }

    fn for_name(&self, name: &str) -> Verdicts {
        self.for_prefix(name) | self.literals.get(name).copied().unwrap_or_default()
    }
}

/// The ACLs of one principal and host, by resource type.
type Table = [Patterns; ResourceType::VALUES.len()];

fn position(resource_type: ResourceType) -> usize {
    (resource_type.code() - ResourceType::Topic.code()) as usize
}

/// All tables, by principal name and host. The host `None` is the wildcard.
#[derive(Debug)]
pub(crate) struct Index(HashMap<(String, Option<IpAddr>), Arc<Table>>);

impl Index {
    pub(crate) fn new<'a>(acls: impl IntoIterator<Item = &'a Acl>) -> Self {
        let mut tables: HashMap<_, Table> = HashMap::new();
        for acl in acls {
            // Validation has rejected the ACLs that are skipped here.
            let Some(name) = acl.principal.strip_prefix(PREFIX) else { continue };
            let host = acl.host.parse().ok().map(|host: IpAddr| host.to_canonical());
            if host.is_some() || acl.host == WILDCARD {
                tables.entry((name.to_owned(), host)).or_default()[position(acl.resource_type)].add(acl);
            }
        }
        Index(tables.into_iter().map(|(key, table)| (key, Arc::new(table))).collect())
    }

    pub(crate) fn rules(&self, principal: &Principal, host: IpAddr) -> Rules {
        let name = principal.name();
        let host = Some(host.to_canonical());
        let keys = [(name, host), (name, None), (WILDCARD, host), (WILDCARD, None)];
        Rules { tables: keys.map(|(name, host)| self.0.get(&(name.to_owned(), host)).cloned()), ..Rules::DENY_ALL }
    }
}

/// What one principal may do from one host. Cheap to clone, and no check allocates or locks.
#[derive(Debug, Clone)]
pub struct Rules {
    allows_all: bool,
    /// The ACLs are evaluated, but enforced only for changes to the cluster.
    is_dry_run: bool,
    tables: [Option<Arc<Table>>; 4],
}

impl Rules {
    /// The rules of the superuser, and of every client in open mode.
    pub const ALLOW_ALL: Rules = Rules { allows_all: true, is_dry_run: false, tables: [const { None }; 4] };
    /// The rules of a login that has been revoked.
    pub const DENY_ALL: Rules = Rules { allows_all: false, is_dry_run: false, tables: [const { None }; 4] };

    pub fn allows(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.needs_no_acl(operation, resource.resource_type()) || self.verdicts(resource).permits(operation)
    }

    pub(crate) fn with_dry_run(self, is_dry_run: bool) -> Self {
        Rules { is_dry_run, ..self }
    }

    /// Returns true if this is a dry run, and the ACLs alone would deny the operation.
    #[inline]
    pub fn would_deny(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.is_dry_run && !self.verdicts(resource).permits(operation)
    }

    fn needs_no_acl(&self, operation: Operation, resource_type: ResourceType) -> bool {
        let only_describes = matches!(operation, Operation::Describe | Operation::DescribeConfigs);
        self.allows_all || (self.is_dry_run && (resource_type != ResourceType::Cluster || only_describes))
    }

    /// Returns true if the operation is allowed on at least one possible resource of the type.
    pub fn allows_any(&self, operation: Operation, resource_type: ResourceType) -> bool {
        let for_name = |name: &String| self.combine(resource_type, |patterns| patterns.for_name(name));
        let for_prefix = |prefix: &str| self.combine(resource_type, |patterns| patterns.for_prefix(prefix));
        let has_permitted_pattern = |patterns: &Patterns| {
            patterns.allowed_somewhere & bit(operation) != 0
                && (patterns.literals.keys().any(|name| for_name(name).permits(operation))
                    || patterns.prefixes.keys().any(|prefix| for_prefix(prefix).permits(operation)))
        };
        self.needs_no_acl(operation, resource_type)
            || for_prefix("").permits(operation)
            || self.patterns(resource_type).any(has_permitted_pattern)
    }

    /// Returns the allowed operations as Kafka's `authorized_operations` bit field.
    pub fn authorized_operations(&self, resource: Resource<'_>) -> i32 {
        let verdicts = self.verdicts(resource);
        let operations = resource.resource_type().operations().iter().copied();
        let is_allowed = |operation: &Operation| {
            self.needs_no_acl(*operation, resource.resource_type()) || verdicts.permits(*operation)
        };
        operations.filter(is_allowed).map(bit).sum::<u16>().into()
    }

    fn verdicts(&self, resource: Resource<'_>) -> Verdicts {
        self.combine(resource.resource_type(), |patterns| patterns.for_name(resource.name()))
    }

    fn combine(&self, resource_type: ResourceType, look_up: impl Fn(&Patterns) -> Verdicts) -> Verdicts {
        self.patterns(resource_type).map(look_up).fold(Verdicts::default(), BitOr::bitor)
    }

    fn patterns(&self, resource_type: ResourceType) -> impl Iterator<Item = &Patterns> {
        self.tables.iter().flatten().map(move |table| &table[position(resource_type)])
    }
}
