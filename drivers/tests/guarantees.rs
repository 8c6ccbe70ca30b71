//! What each driver promises for its producers. Nothing is started.
#![cfg(feature = "kafka")]
#![allow(clippy::unwrap_used)]

use walrus_drivers::{Client, Deployment, Guarantees, Setup, Tools, Usage, folder, registry};

const NOTHING: Guarantees = Guarantees { is_ordered: false, ..Guarantees::ORDERED };

/// Returns the guarantees of a row such as `kafka/light-tuned`, with the settings in the system's `table`.
fn of(tools: &Tools, system: &str, variant: &[&str], table: &str) -> Guarantees {
    let mut settings = folder::table(tools.systems_dir.as_deref(), system).unwrap()[table].as_table().unwrap().clone();
    settings.retain(|_, value| !value.is_table());
    let variant = variant.iter().map(|&word| word.to_owned()).collect();
    let setup = Setup { variant, settings, ..Setup::default() };
    registry::find(tools, system, Deployment::Networked).unwrap().guarantees(&setup).unwrap()
}

#[test]
fn the_guarantees_of_a_kafka_row_follow_from_its_client_and_settings() {
    let tools = Tools::default();
    for system in ["kafka", "walrus-kafka"] {
        assert_eq!(of(&tools, system, &[], "vanilla"), NOTHING);
        assert_eq!(of(&tools, system, &[], "tuned"), Guarantees::ORDERED);
        assert_eq!(of(&tools, system, &["idempotent"], "tuned"), Guarantees::IDEMPOTENT);
        assert_eq!(of(&tools, system, &["light"], "vanilla"), Guarantees::IDEMPOTENT);
    }
    assert_eq!(of(&tools, "kafka-java", &[], "vanilla"), Guarantees::IDEMPOTENT, "that is the Java client's default");
    assert_eq!(of(&tools, "kafka-java", &[], "tuned"), Guarantees::ORDERED);
}

#[test]
fn a_system_in_a_folder_has_the_guarantees_of_its_protocol_and_settings() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("mine")).unwrap();
    let text = "about = ''\nlicence = ''\nprotocol = 'kafka'\nstart = 'mine'\n\
        [vanilla]\nserver = 'x'\n\
        [tuned]\n'producer.enable.idempotence' = true\n\
        [synced]\n'producer.max.in.flight' = 1";
    std::fs::write(dir.path().join("mine/system.toml"), text).unwrap();
    let tools = Tools { systems_dir: Some(dir.path().to_owned()), ..Tools::default() };

    assert_eq!(of(&tools, "mine", &[], "vanilla"), NOTHING);
    assert_eq!(of(&tools, "mine", &[], "tuned"), Guarantees::IDEMPOTENT);
    assert_eq!(of(&tools, "mine", &[], "synced"), Guarantees::ORDERED);
    assert_eq!(of(&tools, "redis", &[], "tuned"), Guarantees::ORDERED);

    let client = |name| registry::find(&tools, name, Deployment::Networked).unwrap().client(&[]);
    assert_eq!(["mine", "redis"].map(client), [Client::Librdkafka, Client::Own]);
}

#[test]
fn the_baseline_promises_what_its_counterpart_does() {
    let baseline = registry::driver("walrus-baseline").unwrap();
    let setup = Setup { usage: Usage::Transactions { ids: 1 }, ..Setup::default() };
    assert_eq!(baseline.guarantees(&setup).unwrap(), Guarantees { is_transactional: true, ..Guarantees::IDEMPOTENT });
    let setup = Setup { variant: vec!["put".into()], ..Setup::default() };
    assert_eq!(baseline.guarantees(&setup).unwrap(), Guarantees::ORDERED);
}
