use super::*;
use crate::acl::{Operation, PatternType, Permission, Resource, ResourceType};

fn set(user: &str, scram: Scram) -> Change {
    let json = serde_json::json!({
        "scram": scram, "iterations": 4096, "salt": "c2FsdA==", "stored_key": "a2V5", "server_key": "a2V5"
    });
    Change::SetCredentials { user: user.into(), credentials: vec![serde_json::from_value(json).unwrap()] }
}

fn delete(user: &str, scrams: &[Scram]) -> Change {
    Change::DeleteCredentials { user: user.into(), scrams: scrams.into() }
}

fn read_acl(topic: &str) -> Change {
    Change::CreateAcl(Acl {
        resource_type: ResourceType::Topic,
        resource_name: topic.into(),
        pattern_type: PatternType::Literal,
        principal: "User:a".into(),
        host: "*".into(),
        operation: Operation::Read,
        permission: Permission::Allow,
    })
}

fn apply(access: &mut Access, changes: &[Change]) -> Vec<bool> {
    access.apply(access.version + 1, &Secret::random().unwrap(), changes)
}

#[test]
fn a_user_ends_with_its_last_credential_and_a_new_one_of_the_same_name_is_another() {
    let mut access = Access::default();
    apply(&mut access, &[set("a", Scram::Sha512), read_acl("t")]);
    let (seed, principal) = (access.seed.clone(), Principal::new("a", Some(access.users["a"].id)));
    let may_read = |access: &Access| {
        let rules = AccessSnapshot::new(access.clone()).rules(&principal, [127, 0, 0, 1].into());
        rules.allows(Operation::Read, Resource::Topic("t"))
    };
    let changes = [delete("a", &Scram::ALL), set("a", Scram::Sha256), delete("a", &[Scram::Sha512])];
    assert_eq!(apply(&mut access, &changes), [false, true, true]);
    assert!(!access.has_revoked(&principal) && may_read(&access));
    apply(&mut access, &[delete("a", &[Scram::Sha256])]);
    assert!(access.has_revoked(&principal));
    apply(&mut access, &[set("a", Scram::Sha256)]);
    assert!(access.has_revoked(&principal) && !may_read(&access));
    assert!(!access.has_revoked(&Principal::anonymous(&access.quotas)));
    assert_eq!(access.seed, seed);
}

#[test]
fn a_full_table_accepts_only_changes_to_existing_entries() {
    let quota = |user: &str| Change::SetQuota {
        entity: Entity::User(Some(user.into())),
        kind: QuotaKind::Produce,
        rate: NonZeroU64::new(1),
    };
    let kinds: [fn(&str) -> Change; 3] = [|user| set(user, Scram::Sha256), read_acl, quota];
    let mut access = Access::default();
    for change in kinds {
        let ChangeError::Full { limit, .. } = change("a").skip_reason() else { panic!("has no limit") };
        let changes: Vec<Change> = (0..=limit).chain([0]).map(|number| change(&number.to_string())).collect();
        assert_eq!(apply(&mut access, &changes)[limit - 1..], [true, false, true]);
    }
    assert_eq!([access.users.len(), access.acls.len(), access.quotas.users.len()], [10_000, 20_000, 10_000]);
}

#[test]
fn reserved_and_unprintable_user_names_are_invalid() {
    for name in ["", "admin", "ANONYMOUS", "*", "CN=a", "2.5.4.5=#0c0137", "a b", "a\n", "é", &"a".repeat(256)] {
        assert!(set(name, Scram::Sha256).validate().is_err(), "{name}");
    }
    assert_eq!(set("a=b,c@example.com", Scram::Sha256).validate(), Ok(()));
}

#[test]
fn debug_output_has_no_secrets() {
    let text = format!("{:?} {:?}", set("a", Scram::Sha256), crate::Password::new("key"));
    assert!(text.ends_with("stored_key: [redacted], server_key: [redacted] }] } Password([redacted])"), "{text}");
}
