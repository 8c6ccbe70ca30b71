"""Runs real clients against five nodes while leaders move, and prints the figures of docs/rotation.md.

    moves      one planned move per second. No record may be lost or repeated, no offset wrong, no send may fail, and
               the consumer may neither end, rebalance nor wait over a second. Only a plain producer may reorder
    backlog    a moved backlog may take twice as long as an unmoved one, plus a second
    restarts   the load of `moves`, while leaders get SIGTERM and start again
    kills      the same with SIGKILL
    holder     a node is killed while a consumer reads a backlog from it

The first two also check that the broker treats each client as `clients.py` expects. The others leave out what Kafka's
guarantees allow when a node stops. Harm that `clients.py` lists as known appears in the table, but is no failure.

The table leaves out that a plain producer may reorder; the lines before it have all counts.

QUICK=1 runs `moves` with KafkaJS and librdkafka, and checks no times.
"""

import argparse
import shutil
import sys

from tests.moves.backlog import backlogs, holder
from tests.moves.clients import CLIENTS
from tests.moves.planned import moves
from tests.moves.stops import stops
from tests.moves.trial import Trial
from tests.support import add_selection, conclude, option_parser, run_main

SCENARIOS = ["moves", "backlog", "restarts", "kills", "holder"]
# These give each client a new cluster.
SEPARATE = {"moves": moves, "restarts": stops, "kills": stops, "holder": holder}
QUICK_CLIENTS = ["librdkafka", "kafkajs"]


def parse_options() -> argparse.Namespace:
    parser = option_parser(__doc__, port_offset=13_850)
    add_selection(parser, "--only", SCENARIOS)
    add_selection(parser, "--clients", CLIENTS)
    parser.add_argument("--quick", action="store_true", help="a short run, with two clients")
    parser.add_argument("--moves", type=int, default=20, help="how many moves each topic gets in `moves`")
    parser.add_argument("--stops", type=int, default=3, help="how many nodes stop in `restarts` and in `kills`")

    if parser.parse_args().quick:
        parser.set_defaults(only=["moves"], clients=QUICK_CLIENTS)
    options = parser.parse_args()
    if options.moves < 10 or options.stops < 1:
        parser.error("fewer than 10 moves, or no stop, would show nothing")
    return options


def new_trial(scenario: str, name: str, options: argparse.Namespace) -> Trial:
    logs = options.work / "logs" / f"{scenario}-{name}"
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    return Trial(scenario, CLIENTS[name], CLIENTS[name].command(options.work), logs)


def run(scenario: str, trials: list[Trial], options: argparse.Namespace) -> None:
    if scenario == "backlog":
        backlogs(trials, options)
        return

    for trial in trials:
        with trial.attempt():
            SEPARATE[scenario](trial, options)


def print_table(trials: list[Trial]) -> None:
    columns = list(dict.fromkeys(column for trial in trials for column in trial.cells))
    rows = {}
    for trial in trials:
        rows.setdefault(trial.client.title, {}).update(trial.cells)

    print("\n|", " | ".join(["Client", *columns]), "|")
    print("|---|" + "---|" * len(columns))
    for title, cells in rows.items():
        print("|", " | ".join([title, *(cells.get(column, "failed") for column in columns)]), "|")
    print()


def main() -> int:
    sys.stdout.reconfigure(line_buffering=True)
    options = parse_options()
    # This installs all clients, so that a missing program shows before the long run.
    trials = [new_trial(scenario, name, options) for scenario in options.only for name in options.clients]

    for scenario in options.only:
        run(scenario, [trial for trial in trials if trial.scenario == scenario], options)

    print_table(trials)
    return conclude([f"{trial.logs.name}: {problem}" for trial in trials for problem in trial.problems])


if __name__ == "__main__":
    run_main(main)
