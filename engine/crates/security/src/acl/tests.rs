use super::Operation::{All, Alter, AlterConfigs, Create, Delete, Describe, DescribeConfigs, Read, Write};
use super::Permission::{Allow, Deny};
use super::*;
use crate::Principal;

/// Returns an ACL for `alice` on a topic. A name that ends in `+` is a prefix.
fn acl(permission: Permission, operation: Operation, name: &str) -> Acl {
    Acl {
        resource_type: ResourceType::Topic,
        resource_name: name.trim_end_matches('+').into(),
        pattern_type: if name.ends_with('+') { PatternType::Prefixed } else { PatternType::Literal },
        principal: "User:alice".into(),
        host: WILDCARD.into(),
        operation,
        permission,
    }
}

fn rules_at(acls: &[Acl], user: &str, host: &str) -> Rules {
    Index::new(acls).rules(&Principal::new(user, None), host.parse().unwrap())
}

fn rules(acls: &[Acl]) -> Rules {
    rules_at(acls, "alice", "192.0.2.1")
}

fn allowed(acls: &[Acl]) -> Vec<Operation> {
    let operations = ResourceType::Topic.operations().iter().copied();
    operations.filter(|operation| rules(acls).allows(*operation, Resource::Topic("t"))).collect()
}

#[test]
fn an_allow_implies_what_it_does_in_kafka_and_a_deny_implies_nothing() {
    assert_eq!(allowed(&[]), []);
    for operation in [Read, Write, Delete, Alter] {
        assert_eq!(allowed(&[acl(Allow, operation, "t")]), [operation, Describe]);
        assert_eq!(allowed(&[acl(Allow, operation, "t"), acl(Deny, Describe, "t")]), [operation]);
        assert_eq!(allowed(&[acl(Allow, operation, "t"), acl(Deny, operation, "t")]), [Describe]);
    }
    assert_eq!(allowed(&[acl(Allow, AlterConfigs, "t")]), [DescribeConfigs, AlterConfigs]);
    assert_eq!(allowed(&[acl(Allow, Create, "t")]), [Create]);
    assert_eq!(allowed(&[acl(Allow, All, "t")]), ResourceType::Topic.operations());
    assert_eq!(allowed(&[acl(Allow, All, "t"), acl(Deny, All, "*")]), []);
    assert_eq!(rules(&[acl(Allow, Read, "t")]).authorized_operations(Resource::Topic("t")), 1 << 3 | 1 << 8);
    assert_eq!(Rules::ALLOW_ALL.authorized_operations(Resource::Topic("t")), 3576);
}

#[test]
fn the_tables_agree_with_a_scan_for_every_pair_of_patterns() {
    let patterns = ["*", "*+", "a", "a+", "ab", "ab+", "abc", "b+", "é+"];
    // One name per pattern that no narrower pattern covers.
    let names = ["z", "*", "*z", "a", "az", "ab", "abz", "abc", "b", "é", "", "aé"];
    for (allow, deny) in patterns.iter().flat_map(|allow| patterns.map(|deny| (allow, deny))) {
        let acls = [acl(Allow, Write, allow), Acl { principal: "User:*".into(), ..acl(Deny, Write, deny) }];
        let (rules, expected) = (rules(&acls), |name| acls[0].covers(name) && !acls[1].covers(name));
        for name in names {
            assert_eq!(rules.allows(Write, Resource::Topic(name)), expected(name), "{allow} {deny} {name}");
            assert!(!rules.allows(Write, Resource::TransactionalId(name)));
        }
        assert_eq!(rules.allows_any(Write, ResourceType::Topic), names.into_iter().any(expected), "{allow} {deny}");
        assert!(!rules.allows_any(Read, ResourceType::Topic));
    }
}

#[test]
fn an_acl_applies_only_to_its_principal_and_host() {
    let at = |host: &str| Acl { host: host.into(), ..acl(Allow, Read, "t") };
    let acls = [at("192.0.2.1"), at("0:0:0:0:0:0:0:1")];
    let may_read = |user, host| rules_at(&acls, user, host).allows(Read, Resource::Topic("t"));
    assert!(may_read("alice", "192.0.2.1") && may_read("alice", "::ffff:192.0.2.1") && may_read("alice", "::1"));
    assert!(!may_read("alice", "192.0.2.2") && !may_read("bob", "192.0.2.1"));
}

#[test]
fn a_filter_selects_by_pattern_type() {
    let names = ["*", "ab", "ab+", "a+", "abc+", "a"];
    let selected = |pattern_type, resource_name| {
        let filter = AclFilter { resource_name, pattern_type, ..AclFilter::default() };
        names.into_iter().filter(|name| filter.matches(&acl(Allow, All, name))).collect::<Vec<_>>()
    };
    assert_eq!(selected(AclFilter::MATCH, Some("ab")), ["*", "ab", "ab+", "a+"]);
    assert_eq!(selected(AclFilter::MATCH, None), names);
    assert_eq!(selected(AclFilter::ANY, Some("ab")), ["ab", "ab+"]);
    assert_eq!(selected(PatternType::Literal.code(), None), ["*", "ab", "a"]);
    let any = AclFilter::default();
    for filter in [
        AclFilter { operation: Read.code(), ..any },
        AclFilter { permission: Deny.code(), ..any },
        AclFilter { principal: Some("User:*"), ..any },
        AclFilter { host: Some("192.0.2.1"), ..any },
        AclFilter { resource_type: 6, ..any },
    ] {
        assert!(filter.validate().is_ok() && !filter.matches(&acl(Allow, All, "t")), "{filter:?}");
    }
    assert!(AclFilter { operation: 0, ..any }.validate().is_err());
}

#[test]
fn an_acl_that_could_never_match_is_invalid() {
    let valid = || acl(Deny, Read, "t");
    assert_eq!(valid().validate(), Ok(()));
    for acl in [
        Acl { resource_name: String::new(), ..valid() },
        Acl { resource_type: ResourceType::Cluster, ..valid() },
        Acl { principal: "alice".into(), ..valid() },
        Acl { principal: "User:".into(), ..valid() },
        Acl { host: "example.com".into(), ..valid() },
    ] {
        assert!(acl.validate().is_err(), "{acl:?}");
    }
    assert!(Operation::from_code(AclFilter::ANY).is_err());
}
