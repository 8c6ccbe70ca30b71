//! `consume` with `--key`, `--grep` and `--until`, and with the flags of other tools.

use serde_json::json;
use walrus_testkit::process::Broker;

use super::{Cli, output_of};

/// Fills the topic `a` with the values `v0` to `v99`, of which the even ones are in partition 0.
fn filled(broker: &Broker) -> Cli {
    let cli = Cli::of(broker);
    cli.run("topics --create --topic a --partitions 2");
    let record = |n: u64| {
        let record = json!({"partition": n % 2, "timestamp": 1000 + n, "key": format!("k{}", n % 40),
            "value": format!("v{n}"), "headers": [{"key": "trace", "value": format!("<{n}>")}]});
        format!("{record}\n")
    };
    cli.feed("topic produce a --input json", (0..100).map(record).collect::<String>());
    cli
}

#[test]
fn a_search_prints_and_counts_only_matches() {
    let broker = Broker::start();
    let cli = filled(&broker);
    assert_eq!(cli.run("consume a --key k1"), "v1\nv41\nv81\n");
    assert_eq!(cli.run("consume a --key k1 --count 2 --follow"), "v1\nv41\n");
    assert_eq!(cli.run("consume a --key k1 --last 2"), "v41\nv81\n");
    assert_eq!(cli.run("consume a --key k1 --last 1 --until 1081"), "v41\n");
    assert_eq!(cli.run("consume a --key k1 --grep v4"), "v41\n");
    assert_eq!(cli.run("consume a --grep k39"), "v39\nv79\n");
    assert_eq!(cli.run("consume a --grep <7>"), "v7\n");
    assert_eq!(cli.run("consume a -p 0 --since 1010 --until 1014"), "v10\nv12\n");
    let nothing = output_of(&mut cli.command("consume a --grep k1v1 --last 1"), b"");
    assert_eq!(nothing.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&nothing.stderr).contains("searched 100 records"));
    cli.fails("consume a --key k1 --group g", "", "cannot be used with");
    cli.fails("consume a --since 1h --until 2h", "", "must be later");
}

#[test]
fn the_flags_of_other_tools_work_or_get_a_tip() {
    let broker = Broker::start();
    let cli = filled(&broker);
    assert_eq!(cli.run("topic consume --topic a -p 1 --from-beginning --max-messages 1"), "v1\n");
    assert_eq!(cli.run("consume -t a -p 1 -o -2 -e"), "v97\nv99\n");
    assert_eq!(cli.run("consume a -p 1 -o beginning -c 1"), "v1\n");
    assert_eq!(cli.run("consume a -o end"), "");
    cli.fails("consume a --property print.key=true", "", "consume --verbose");
    cli.fails("group reset-offsets g", "", "group seek");
}
