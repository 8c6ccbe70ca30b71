//! The users, ACLs and quotas in a backup, and the groups that a user cannot see.

use std::os::unix::fs::PermissionsExt;

use walrus_testkit::process::Broker;

use super::cli::{ADMIN, ALICE, Cli};

fn cluster_with_alice() -> Cli {
    let cli = Cli::new().start(&[]);
    cli.admin("user create alice --new-password-file one");
    cli.admin("acl add --user alice --operation all --topic *");
    cli.admin("acl add --user alice --operation read --topic secret --deny");
    cli.admin("quota set --user alice --produce 1MiB");
    cli.admin("produce t x");
    cli
}

fn access(cli: &Cli) -> [serde_json::Value; 3] {
    ["user list", "acl list", "quota list"].map(|command| cli.admin(command))
}

#[test]
fn a_new_cluster_gets_the_users_with_their_passwords_acls_and_quotas() {
    let old = cluster_with_alice();
    let dir = old.path("backup");
    std::fs::create_dir(&dir).unwrap();
    old.admin(&format!("topic backup --to {dir}"));
    let mode = std::fs::metadata(format!("{dir}/manifest.json")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    let new = Cli::new().start(&[]);
    for _ in 0..2 {
        new.admin(&format!("topic restore --from {dir}"));
    }
    assert_eq!(access(&new), access(&old));
    assert_eq!(new.run(&format!("{ALICE} consume t")), "x\n");

    let open = Broker::start();
    let restore = format!("--addr {} topic restore --from {dir}", open.address);
    new.fails(&restore, "has no logins");
    new.run(&format!("{restore} --access skip"));
}

#[test]
fn a_restore_brings_back_no_revoked_right_unasked_and_never_replaces_a_password() {
    let cli = cluster_with_alice();
    cli.admin("topic backup --to backup");
    cli.admin("topic delete t");
    cli.admin("acl delete --user alice");
    cli.admin("user password alice --new-password-file two");
    let revoked = access(&cli);

    cli.fails(&format!("{ADMIN} topic restore --from backup"), "may have been revoked");
    assert_eq!(cli.admin("topic list"), serde_json::json!([]));
    cli.admin("topic restore t --from backup");
    cli.admin("topic restore --from backup --access skip");
    assert_eq!(access(&cli), revoked);

    cli.admin("topic restore --from backup --access add");
    cli.fails(&format!("{ALICE} consume t"), "password");
    assert_eq!(cli.run(&format!("{} consume t", ALICE.replace("one", "two"))), "x\n");
}

#[test]
fn a_backup_without_all_rights_or_of_some_topics_has_no_hashes_and_says_so() {
    let cli = cluster_with_alice();
    cli.admin("acl add --user alice --operation alter,alter-configs --cluster");
    for (command, dir) in [(format!("{ALICE} topic backup"), "limited"), (format!("{ADMIN} topic backup t"), "some")] {
        for command in [format!("{command} --to {dir}"), format!("topic restore --check --from {dir}")] {
            let output = cli.output(&command, "");
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success() && stderr.contains("omits the users, ACLs and quotas"), "{stderr}");
        }
        assert!(!std::fs::read_to_string(cli.path(&format!("{dir}/manifest.json"))).unwrap().contains("stored_key"));
    }
}

#[test]
fn groups_that_the_user_cannot_see_stop_a_promotion_and_are_named_by_a_backup() {
    let source = cluster_with_alice();
    source.run(&format!("{ADMIN} consume t --group hidden"));
    let warnings = source.output(&format!("{ALICE} topic backup --to backup"), "").stderr;
    assert!(String::from_utf8_lossy(&warnings).contains("groups and cursors that its user may not describe"));

    let properties = format!(
        "bootstrap.servers={}\nsecurity.protocol=SASL_SSL\nsasl.mechanism=SCRAM-SHA-512\nsasl.username=alice\n\
         sasl.password=password one\nssl.ca.location={}\n",
        source.broker.as_ref().unwrap().address,
        source.path("walrus-certs/ca.pem")
    );
    std::fs::write(source.path("source"), properties).unwrap();
    let walrus = Broker::start();
    let mirror = |command: &str| format!("--addr {} mirror {command} t --from-config source", walrus.address);
    source.run(&mirror("run --once"));
    source.fails(&mirror("promote --idle-for 0s"), "Describe on the cluster");
    source.admin("acl add --user alice --operation describe --cluster");
    source.fails(&mirror("promote --idle-for 0s"), "group `hidden`");
    source.admin("acl add --user alice --operation describe --group *");
    source.run(&mirror("promote --idle-for 0s"));
}
