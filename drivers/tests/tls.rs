//! Both brokers over TLS. `make test-benchmark TLS=1` builds what they need.
#![cfg(feature = "kafka")]
#![allow(clippy::unwrap_used)]

mod common;

use std::path::Path;

use walrus_drivers::kafka::{Kafka, WalrusKafka};
use walrus_drivers::{Setup, System};

fn setup(dir: &Path, name: &str) -> Setup {
    let mut setup = common::setup(&dir.join(name), &["idempotent"]);
    setup.security_dir = Some(dir.join("security"));
    setup.tools.walrus_bin = Some(common::walrus_bin());
    setup
}

#[cfg(feature = "tls")]
#[test]
fn both_brokers_serve_tls_from_one_directory_and_reject_other_clients() {
    use std::time::Duration;

    use rdkafka::ClientConfig;
    use rdkafka::consumer::{BaseConsumer, Consumer};

    let dir = tempfile::tempdir().unwrap();
    let ca = dir.path().join("security/ca.pem");
    let mut authorities = Vec::new();
    for system in [&Kafka as &dyn System, &WalrusKafka] {
        let mut server = common::networked_round_trip(system, &mut setup(dir.path(), system.name()));
        authorities.push(std::fs::read(&ca).unwrap());
        for protocol in ["PLAINTEXT", "SSL"] {
            let mut config = ClientConfig::new();
            config.set("bootstrap.servers", server.endpoint()).set("security.protocol", protocol);
            let client: BaseConsumer = config.set("ssl.ca.location", ca.to_str().unwrap()).create().unwrap();
            let metadata = client.fetch_metadata(None, Duration::from_secs(2));
            assert!(metadata.is_err(), "{} served {protocol} without a login", system.name());
        }
        server.kill().unwrap();
    }
    assert_eq!(authorities[0], authorities[1]);
}

#[cfg(not(feature = "tls"))]
#[test]
fn a_build_without_tls_does_not_fall_back_to_plaintext() {
    let dir = tempfile::tempdir().unwrap();
    for system in [&Kafka as &dyn System, &WalrusKafka] {
        let error = system.start(&setup(dir.path(), system.name())).err().unwrap().to_string();
        assert!(error.contains("--features tls"), "{error}");
    }
}

#[test]
fn the_light_client_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let setup = Setup { variant: vec!["light".into()], ..setup(dir.path(), "kafka") };
    let error = Kafka.start(&setup).err().unwrap().to_string();
    assert!(error.contains("only with librdkafka"), "{error}");
}
