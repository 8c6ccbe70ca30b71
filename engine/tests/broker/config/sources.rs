//! Flags, variables and the file: their precedence, units and errors.

use std::ffi::OsString;

use walrus_common::platform::memory::MemoryLimit;
use walrus_common::types::NodeId;
use walrus_config::Config;

/// Loads the three sources. `flags` and `variables` are separated by spaces. Returns the warnings too. In all messages
/// the file is called `walrus.toml`.
fn load(flags: &str, variables: &str, file: &str) -> Result<(Config, String), String> {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("walrus.toml");
    std::fs::write(&path, file).expect("the file is written");
    let arguments =
        walrus_config::command().try_get_matches_from(["walrus"].into_iter().chain(flags.split_whitespace()));
    let variables = variables.split_whitespace().map(|pair| pair.split_once('=').expect("NAME=value"));
    let variables = variables.map(|(name, value)| (name.into(), value.into()));
    let variables = variables.chain([(OsString::from("WALRUS_CONFIG"), path.into())]);
    let mut warnings = Vec::new();
    let loaded = walrus_config::load(&arguments.expect("known flags"), variables, |warning| warnings.push(warning));
    let shorten = |text: String| text.replace(&format!("{}/", dir.path().display()), "");
    Ok((loaded.map_err(|error| shorten(error.to_string()))?, shorten(warnings.join("\n"))))
}

fn config(flags: &str, variables: &str, file: &str) -> Config {
    let (loaded, warnings) = load(flags, variables, file).expect("is valid");
    assert_eq!(warnings, "");
    loaded
}

#[test]
fn without_any_source_the_defaults_apply() {
    let loaded = config("", "", "");
    assert_eq!(loaded.memory_bytes, Some(MemoryLimit::detect().bytes()));

    // These follow from the host's memory.
    let Config { memory_bytes, max_frame_bytes, max_connections, max_partitions, max_cursors, .. } = loaded;
    let derived =
        Config { memory_bytes, max_frame_bytes, max_connections, max_partitions, max_cursors, ..Config::default() };
    let defaults = Config { budgets: loaded.budgets.clone(), ..derived };
    assert_eq!(format!("{loaded:?}"), format!("{defaults:?}"));
}

#[test]
fn only_a_single_dev_node_without_port_settings_takes_kafkas_port() {
    assert_eq!(config("--dev", "", "").bootstrap_port, Some(9092));
    assert_eq!(config("", "", "").bootstrap_port, None);
    assert_eq!(config("--dev", "", "client-port = 9091").bootstrap_port, None);
    for flags in ["--insecure --client-host 0.0.0.0", "--listener a=127.0.0.1:1", "--peer-port 1", "--join 127.0.0.1:1"]
    {
        assert_eq!(config(&format!("--dev {flags}"), "", "").bootstrap_port, None, "{flags}");
    }
}

#[test]
fn a_flag_overrides_a_variable_which_overrides_the_file() {
    let file = "node-id = 3\nclient-port = 3\nraft-port = 3\nauto-create = true\nseeds = ['a:1', 'b:1']";
    let variables = "WALRUS_NODE_ID=2 WALRUS_CLIENT_PORT=2 WALRUS_RAFT_PORT= WALRUS_SEEDS=c:1,d:1";
    let config = config("--node-id 1 --auto-create=false", variables, file);
    assert_eq!((config.node_id, config.client_port, config.raft_port), (NodeId(1), 2, 3));
    assert!(!config.auto_create);
    assert_eq!(config.seeds, ["c:1", "d:1"], "a list is replaced, not extended");
}

#[test]
fn every_setting_is_a_variable_and_a_key() {
    for flag in walrus_config::command().get_arguments().filter(|flag| flag.get_help_heading().is_some()) {
        let name = flag.get_long().expect("a long flag");
        let variable = format!("WALRUS_{}=?", name.to_uppercase().replace('-', "_"));
        // Many settings reject the value, which also shows that it has reached them.
        let outcome = |loaded: Result<(Config, String), String>| {
            loaded.map(|(loaded, _)| format!("{loaded:?}")).map_err(|it| it.split(": ").last().map(str::to_owned))
        };
        let by_flag = outcome(load(&format!("--{name}=?"), "", ""));
        assert_ne!(by_flag, outcome(load("", "", "")), "{name}");
        assert_eq!(outcome(load("", &variable, "")), by_flag, "{name}");
        assert_eq!(outcome(load("", "", &format!("{name} = '?'"))), by_flag, "{name}");
    }
}

#[test]
fn aliases_and_the_variables_of_the_original_walrus_work() {
    let variables = "RUST_LOG=debug WALRUS_DISABLE_IO_URING=1 WALRUS_MAX_SEGMENT_ENTRIES=7 WALRUS_PEER_PORT=8";
    let old = config("", variables, "retention-check-ms = '9s'");
    assert_eq!((old.log_filter.as_str(), old.disable_io_uring, old.segment_entries), ("debug", true, 7));
    assert_eq!((old.raft_port, old.monitor_check_ms), (8, 9000));
    assert_eq!(config("", "RUST_LOG=debug WALRUS_LOG=error", "").log_filter, "error");
}

#[test]
fn the_group_extensions_are_on_except_with_dev() {
    let flags = ["", "--group-extensions false", "--dev", "--dev --group-extensions true"];
    assert_eq!(flags.map(|flags| config(flags, "", "").groups.has_extensions), [true, false, false, true]);
}

#[test]
fn with_dev_a_record_expires_without_a_wait_for_the_next_check() {
    let dev = config("--dev", "", "");
    assert_eq!((dev.monitor_check_ms, dev.clock_settle_ms), (100, 0));
}

#[test]
fn sizes_and_times_accept_units() {
    let file = "group-retention-ms = '2d'\nmax-frame-bytes = 1_048_576";
    let config = config("--max-segment-bytes 512MiB --idle-timeout-ms 1m30s", "WALRUS_LEASE_TIMEOUT_MS=1.5s", file);
    assert_eq!((config.segment_bytes, config.max_frame_bytes), (512 << 20, 1 << 20));
    assert_eq!((config.idle_timeout_ms, config.lease_timeout_ms), (90_000, 1500));
    assert_eq!(config.group_retention_ms, Some(172_800_000));
    for flag in ["max-segment-bytes=512M", "max-segment-bytes=-1", "idle-timeout-ms=5M", "idle-timeout-ms=1500us"] {
        assert!(load(&format!("--{flag}"), "", "").expect_err(flag).contains("invalid value"));
    }
}

#[test]
fn little_memory_lowers_the_defaults_of_the_limits() {
    let limits = |flags| {
        let config = config(flags, "", "");
        [config.max_frame_bytes, config.max_connections, config.max_partitions, config.batch_bytes_max()]
    };
    assert_eq!(limits("--memory-bytes 128MiB"), [2 << 20, 1024, 2048, 4 << 20]);
    assert_eq!(limits("--memory-bytes 128MiB --max-frame-bytes 1MB --max-partitions 9"), [1_000_000, 1024, 9, 4 << 20]);
    assert_eq!(limits("--memory-bytes 1GiB"), [8 << 20, 8192, 16_384, 32 << 20]);
    assert!(load("--memory-bytes 1000TB", "", "").expect_err("no host has that").contains("that the host allows"));
}

#[test]
fn an_error_in_the_file_names_its_line() {
    for (file, expected) in [
        ("# a\n\nclient-prot = 1", "walrus.toml:3: unknown key `client-prot`; did you mean `client-port`?"),
        ("data_dir = 'x'", "walrus.toml:1: unknown key `data_dir`; did you mean `data-dir`?"),
        ("node.id = 1", "no sections or dotted keys; did you mean `node-id`?"),
        ("node-id = 1\nclient-port = 70000", "walrus.toml:2: client-port: invalid value `70000`"),
        ("\nauto-create = 'maybe'", "walrus.toml:2: auto-create: invalid value `maybe`"),
        ("\ndefault-durability = 'x'", "walrus.toml:2: default-durability: invalid value `x`"),
        ("\nlistener = ['a=h:1', 'b']", "walrus.toml:2: listener: invalid value `b`"),
        ("\nnode-id = [1]", "walrus.toml:2: node-id: expected a string"),
        ("\nidle-timeout-ms = 30s", "walrus.toml:2: invalid TOML"),
        ("\nnode-id = 0", "walrus.toml:2: node-id: node ids start at 1"),
        ("\nlog = 'a=b=c'", "walrus.toml:2: log: "),
        ("raft-port = 1\npeer-port = 2", "walrus.toml:2: `peer-port` is the same setting as walrus.toml:1"),
        ("memory-bytes = '64MiB'\nmax-frame-bytes = '2MiB'", "walrus.toml:2: max-frame-bytes: this needs 128MiB"),
        ("lease-timeout-ms = 500\nelection-timeout-ms = 600", "(--election-timeout-ms is set by walrus.toml:2)"),
    ] {
        let error = load("", "", file).expect_err(file);
        assert!(error.contains(expected), "{file}: {error}");
    }
    assert!(load("--config /missing.toml", "", "").expect_err("the flag wins").contains("cannot read /missing.toml"));
}

#[test]
fn an_error_in_a_variable_names_it() {
    for variable in ["WALRUS_CLIENT_PORT=x", "WALRUS_NODE_ID=0", "WALRUS_MAX_FRAME_BYTES=much"] {
        let error = load("", variable, "").expect_err(variable);
        assert!(error.starts_with(variable.split('=').next().expect("a name")), "{error}");
    }
}

#[test]
fn a_mistyped_variable_gets_a_warning_but_those_of_other_programs_do_not() {
    for (variable, nearest) in [("WALRUS_DATADIR", "WALRUS_DATA_DIR"), ("WALRUS_CONFIG_FILE", "WALRUS_CONFIG")] {
        let (_, warnings) = load("", &format!("{variable}=1"), "").expect("is only a warning");
        assert_eq!(warnings, format!("{variable} is not a setting and has no effect; did you mean {nearest}?"));
    }
    let others = "WALRUS_ADDR=a:1 WALRUS_PORT=tcp://10.0.0.1:9091 WALRUS_SERVICE_HOST=10.0.0.1 WALRUS_TEST_X=1 \
                  WALRUS_SERVICE_PORT_KAFKA=9091 WALRUS_PORT_9091_TCP_PROTO=tcp WALRUS_ADMIN_PORT=tcp://10.0.0.1:8091";
    assert_eq!(config("", others, "").admin_port, None);
}

#[test]
fn a_conflict_is_an_error_within_a_source_and_an_override_across_sources() {
    for (flags, variables, file) in [
        ("--listener a=h:1 --client-port 2", "", ""),
        ("", "WALRUS_LISTENER=a=h:1 WALRUS_CLIENT_PORT=2", ""),
        ("", "", "client-port = 2\nlistener = ['a=h:1']"),
        ("--temporary-data --data-dir d", "", ""),
    ] {
        assert!(load(flags, variables, file).expect_err("conflicts").contains("cannot be used with"));
    }
    let (loaded, warnings) = load("--client-port 2", "", "listener = ['a=h:1']").expect("the flag wins");
    assert_eq!(loaded.client_listeners()[0].port, 2);
    assert_eq!(warnings, "walrus.toml:1: listener has no effect, because --client-port replaces it");
    assert_eq!(
        config("", "", "disable-admin = false\nadmin-port = 1\nlistener = []\nclient-port = 2").admin_port,
        Some(1)
    );
}

#[test]
fn dev_changes_only_defaults() {
    let dev = config("--dev --disable-admin", "", "auto-create = false");
    assert_eq!((dev.raft_port, dev.groups.initial_rebalance_delay_ms), (0, 0));
    assert!(dev.disable_admin && !dev.auto_create && dev.temporary_data);
    let member = config("--dev --data-dir d --seeds a:1,b:1", "", "");
    assert!(member.auto_create && !member.temporary_data);
}

#[test]
fn the_printed_settings_name_their_sources_and_load_again() {
    let file = "rack = 'a \"b\"'\nlistener = ['a=h:1,advertise=x:1', 'b=h:2']";
    let (loaded, _) = load("--dev --insecure --node-id 7", "WALRUS_MAX_FRAME_BYTES=1MiB", file).expect("is valid");
    let printed = loaded.listing.to_string();
    for (start, end) in [
        ("node-id = 7 ", "# command line"),
        ("max-frame-bytes = 1048576 ", "# environment variable WALRUS_MAX_FRAME_BYTES"),
        ("listener = [", "walrus.toml:2"),
        ("auto-create = true ", "# default of --dev"),
        ("max-cursors = ", "# default"),
    ] {
        assert!(printed.lines().any(|line| line.starts_with(start) && line.ends_with(end)), "{start}\n{printed}");
    }
    assert_eq!(format!("{:?}", config("", "", &printed)), format!("{loaded:?}"));
}

#[test]
fn a_topic_default_replaces_only_its_own_value_of_dev() {
    let defaults = |flags: &str| {
        let defaults = config(&format!("--dev {flags}"), "", "").topic_defaults;
        defaults.iter().map(|it| format!("{}={}", it.name, it.value)).collect::<Vec<_>>().join(" ")
    };
    let segments = "segment.bytes=1073741824 segment.ms=604800000";
    assert_eq!(defaults(""), format!("max.message.bytes=1048588 retention.ms=604800000 {segments}"));
    for name in ["retention.ms", "log.retention.ms"] {
        let expected = format!("{name}=-1 max.message.bytes=1048588 {segments}");
        assert_eq!(defaults(&format!("--topic-default {name}=-1")), expected);
    }
    assert_eq!(
        defaults("--max-frame-bytes 2MiB --max-segment-bytes 1MiB"),
        "retention.ms=604800000 segment.ms=604800000"
    );
}
