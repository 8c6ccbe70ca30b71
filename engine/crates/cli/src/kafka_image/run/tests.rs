use super::*;

/// Parses `NAME=value` pairs that are separated by semicolons.
fn variables(text: &str) -> Environment {
    let pairs = text.split(';').filter_map(|pair| pair.split_once('='));
    Environment::new(pairs.map(|(name, value)| (name.trim().into(), value.into())))
}

/// Returns the rest of each argument that starts with `prefix`.
fn values(text: &str, prefix: &str) -> Vec<String> {
    let arguments = translate(&mut variables(text), "box", APACHE_DATA_DIR, |_| false).expect(text);
    arguments.iter().filter_map(|argument| argument.strip_prefix(prefix)).map(str::to_owned).collect()
}

fn refused(text: &str, exists: fn(&Path) -> bool) -> String {
    match translate(&mut variables(text), "box", APACHE_DATA_DIR, exists) {
        Err(Failure::Usage(message)) => message,
        other => panic!("{text}: {other:?}"),
    }
}

#[test]
fn without_variables_kafkas_defaults_apply() {
    let expected = [
        "insecure",
        "data-dir=/tmp/kafka-logs",
        "listener=PLAINTEXT=[::]:9092,advertise=localhost:9092",
        "topic-default=message.max.bytes=1048588",
        "topic-default=log.retention.ms=604800000",
    ];
    assert_eq!(values("", "--"), expected);
    assert_eq!(values("KAFKA_LISTENERS=; KAFKA_AUTHORIZER_CLASS_NAME= ", "--"), expected);
}

#[test]
fn listeners_are_matched_by_name_and_the_controller_is_left_out() {
    let text = "KAFKA_LISTENERS=Quorum://:1, a://0.0.0.0:2 ,B://kafka:3,C://:4,D://[::1]:5,;
                KAFKA_ADVERTISED_LISTENERS=b://:13,A://localhost:12,QUORUM://kafka:1;
                KAFKA_CONTROLLER_LISTENER_NAMES=quorum;
                KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=QUORUM:SSL,SSL:SSL,A:plaintext, b : PLAINTEXT,C:PLAINTEXT,D:PLAINTEXT";
    let expected = [
        "A=[::]:2,advertise=localhost:12",
        "B=kafka:3,advertise=box:13",
        "C=[::]:4,advertise=box:4",
        "D=[::1]:5,advertise=[::1]:5",
    ];
    assert_eq!(values(text, "--listener="), expected);
}

#[test]
fn values_are_read_as_kafka_reads_them() {
    let retention = "--topic-default=log.retention.ms=";
    for (text, prefix, expected) in [
        ("KAFKA_LOG_RETENTION_HOURS=1", retention, "3600000"),
        ("KAFKA_LOG_RETENTION_HOURS=-1", retention, "-1"),
        ("KAFKA_LOG_RETENTION_HOURS=1; KAFKA_LOG_RETENTION_MINUTES=2", retention, "120000"),
        ("KAFKA_LOG_RETENTION_MS=5; KAFKA_LOG_RETENTION_MINUTES=2", retention, "5"),
        ("KAFKA_OFFSETS_RETENTION_MINUTES=3", "--group-retention-ms=", "180000"),
        ("KAFKA_AUTO_CREATE_TOPICS_ENABLE=False", "--kafka-auto-create=", "false"),
        ("KAFKA_GROUP_MIN_SESSION_TIMEOUT_MS=0", "--group-min-session-timeout-ms=", "1"),
        ("KAFKA_LOG_RETENTION_CHECK_INTERVAL_MS=300000", "--monitor-check-ms=", "10000"),
        ("KAFKA_LOG_RETENTION_CHECK_INTERVAL_MS=100", "--monitor-check-ms=", "100"),
        ("KAFKA_num.partitions= 4", "--kafka-partitions=", "4"),
        ("KAFKA_LOG_DIR=/c", "--data-dir=", "/c"),
        ("KAFKA_LOG_DIR=/c; KAFKA_LOG_DIRS=/a, /b", "--data-dir=", "/a"),
    ] {
        assert_eq!(values(text, prefix), [expected], "{text}");
    }
}

#[test]
fn only_kafkas_variables_without_an_effect_are_reported() {
    let mut variables = variables("PATH=/bin; CLUSTER_ID=a; KAFKA_NODE_ID=0; KAFKA_NUM_PARTITIONS=2");
    translate(&mut variables, "box", APACHE_DATA_DIR, |_| false).expect("is valid");
    assert_eq!(variables.unused(), ["CLUSTER_ID", "KAFKA_NODE_ID"]);
}

#[test]
fn a_variable_that_cannot_be_honoured_is_refused_by_name() {
    for text in [
        "KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=plaintext:SSL",
        "KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=; KAFKA_LISTENERS=PLAINTEXT://:1,SASL_SSL://:2",
        "KAFKA_LISTENERS=kafka:9092",
        "KAFKA_LISTENERS=C://:1; KAFKA_CONTROLLER_LISTENER_NAMES=C",
        "KAFKA_ADVERTISED_LISTENERS=OTHER://kafka:1",
        "KAFKA_AUTHORIZER_CLASS_NAME=StandardAuthorizer",
        "KAFKA_DELETE_TOPIC_ENABLE=FALSE",
        "KAFKA_CONTROLLER_QUORUM_VOTERS=1@a:1,2@b:1",
        "KAFKA_CONTROLLER_QUORUM_BOOTSTRAP_SERVERS=a:1,b:1",
        "KAFKA_PROCESS_ROLES=broker",
        "KAFKA_ADVERTISED_HOST_NAME=kafka",
        "KAFKA_BROKER_ID=2; KAFKA_ZOOKEEPER_CONNECT=z:1",
        "KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR=3; KAFKA_CFG_ZOOKEEPER_CONNECT=z:1",
        "KAFKA_AUTHORIZER_CLASS_NAME=; KAFKA_CFG_AUTHORIZER_CLASS_NAME=A",
        "KAFKA_CFG_LISTENERS=PLAINTEXT://:9092; KAFKA_LISTENERS=PLAINTEXT://:1",
        "KAFKA_MESSAGE_MAX_BYTES=2147483647",
        "KAFKA_NUM_PARTITIONS=many",
        "KAFKA_AUTO_CREATE_TOPICS_ENABLE=no",
        "WALRUS_DATA_DIR=/data",
    ] {
        assert_eq!(refused(text, |_| false).split(':').next(), text.split('=').next());
    }
}

#[test]
fn kafkas_files_are_refused() {
    assert!(refused("", |path| path.starts_with("/mnt")).starts_with("/mnt/shared/config/server.properties:"));
    assert!(refused("KAFKA_LOG_DIRS=/a,/b", |path| path.starts_with("/b")).starts_with("/b/meta.properties:"));
}

#[test]
fn only_confluents_form_listens_on_the_advertised_ports() {
    for (prefix, port) in [("KAFKA", 1), ("KAFKA_CFG", 9092)] {
        let text = format!(
            "{prefix}_ZOOKEEPER_CONNECT=z:1; KAFKA_BROKER_ID=101; {prefix}_ADVERTISED_LISTENERS=PLAINTEXT://a:1"
        );
        assert_eq!(values(&text, "--listener="), [format!("PLAINTEXT=[::]:{port},advertise=a:1")]);
    }
}

#[test]
fn the_default_data_directory_is_where_the_volume_is() {
    assert_eq!(default_data_dir("overlay / overlay\nsda /bitnami ext4", |_| false), BITNAMI_DATA_DIR);
    assert_eq!(default_data_dir("overlay / overlay\nsda /bitnami/other ext4", |_| false), CONFLUENT_DATA_DIR);
    assert_eq!(default_data_dir("sda /tmp ext4", |_| false), APACHE_DATA_DIR);
    assert_eq!(default_data_dir("none /tmp tmpfs", |_| false), CONFLUENT_DATA_DIR);
    assert_eq!(default_data_dir("", |_| true), APACHE_DATA_DIR);
}
