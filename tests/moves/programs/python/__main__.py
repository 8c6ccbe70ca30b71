"""Runs a Python library as a producer or a consumer. ../README.md describes the arguments and the output.

Each library has a module with a function `consume` and a class `Producer`, whose `send` returns a function that waits
for the offsets. Only the chosen one is imported, because the old releases of librdkafka are installed alone.
"""

import importlib
import logging
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial


def report(key: str, wait_for_offsets: Callable[[], list[int]]) -> None:
    try:
        print("sent", key, *wait_for_offsets())
    except Exception as error:
        print("failed", key, repr(error))


def transact(producer, key: str) -> list[int]:
    producer.begin()
    try:
        wait_for_offsets = producer.send(key)
        offsets = wait_for_offsets()
        producer.commit()
        return offsets
    except Exception:
        producer.abort()
        raise


def produce(library, brokers: str, mode: str, topic: str, partitions: str) -> None:
    producer = library.Producer(brokers, mode, topic, int(partitions))
    with ThreadPoolExecutor(1) as reporter:
        for key in map(str.strip, sys.stdin):
            if mode == "transactional":
                report(key, partial(transact, producer, key))
            else:
                reporter.submit(report, key, producer.send(key))


def main(name: str, brokers: str, role: str, *arguments: str) -> None:
    sys.stdout.reconfigure(line_buffering=True, write_through=False)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    library = importlib.import_module(f"with_{name.replace('-', '_')}")
    if role == "produce":
        produce(library, brokers, *arguments)
    else:
        library.consume(brokers, *arguments)


main(*sys.argv[1:])
