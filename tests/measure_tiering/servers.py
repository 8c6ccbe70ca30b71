"""SeaweedFS as the S3 server, and the Walrus nodes that use it."""

import argparse
import http.client
import io
import itertools
import os
import shutil
import signal
import subprocess
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, redirect_stdout, suppress
from pathlib import Path

import boto3
import botocore.config
import botocore.exceptions

from scripts.local_cluster import HOST, Cluster, Node, check_running, start_all, wait_healthy, wait_until
from tests.support import require

BUCKET = "walrus"
RANGE_BYTES = 4 << 20  # Walrus reads this much per request.


class Store:
    """A SeaweedFS server on the first eight ports. It exports the AWS_* variables with which the nodes reach it."""

    def __init__(self, options: argparse.Namespace, directory: Path, cleanup: ExitStack):
        self.port = options.port
        for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
            del os.environ[name]
        endpoint = f"http://{HOST}:{self.port}"
        os.environ.update(AWS_ACCESS_KEY_ID="walrus", AWS_SECRET_ACCESS_KEY="only-on-loopback", AWS_REGION="us-east-1",
                          AWS_ENDPOINT=endpoint, AWS_ALLOW_HTTP="true")
        names = [f"{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
        data = directory / "store"
        data.mkdir()
        cleanup.callback(shutil.rmtree, data)
        command = ["nice", "-n", str(options.nice), "weed", "server", "-s3", f"-dir={data}", f"-ip={HOST}",
                   f"-ip.bind={HOST}",
                   "-master.telemetry=false", "-master.volumeSizeLimitMB=1024", "-volume.max=200", "-s3.port.iceberg=0",
                   *(f"-{name}={port}" for port, name in enumerate(names, self.port))]
        log_path = directory / "store.log"
        config = botocore.config.Config(signature_version="s3v4", retries={"total_max_attempts": 1})
        self.s3 = boto3.client("s3", endpoint_url=endpoint, region_name="us-east-1", config=config)

        processes = []

        def is_writable() -> bool:
            # On a busy machine, SeaweedFS sometimes exits while it starts.
            if not processes or processes[-1].poll() is not None:
                require(len(processes) < 3, f"SeaweedFS keeps exiting; see {log_path}")
                with open(log_path, "a") as log:
                    processes.append(subprocess.Popen(command, cwd=data, stdin=subprocess.DEVNULL, stdout=log,
                                                      stderr=log))
                cleanup.callback(processes[-1].wait)
                cleanup.callback(processes[-1].kill)
            with suppress(botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError):
                # SeaweedFS creates the bucket with its first object.
                return bool(self.s3.put_object(Bucket=BUCKET, Key="ready", Body=bytes(1 << 16)))
            return False

        wait_until("SeaweedFS accepts writes", is_writable, options.timeout)

    def segments(self, prefix: str) -> dict[str, int]:
        """Returns the size of each segment object under a prefix, by its key."""
        pages = self.s3.get_paginator("list_objects_v2").paginate(Bucket=BUCKET, Prefix=f"{prefix}/")
        return {it["Key"]: it["Size"] for page in pages
                for it in page.get("Contents", []) if it["Key"].endswith(".seg")}

    def read_ranges(self, objects: dict[str, int], connections: int) -> float:
        """Reads the objects in ranges, does nothing with the bytes, and returns the MB per second."""
        ranges = []
        for key, size in sorted(objects.items()):
            url = urllib.parse.urlsplit(self.s3.generate_presigned_url("get_object", {"Bucket": BUCKET, "Key": key}))
            ranges += [(f"{url.path}?{url.query}", at, min(RANGE_BYTES, size - at))
                       for at in range(0, size, RANGE_BYTES)]

        def read(first: int) -> None:
            connection = http.client.HTTPConnection(HOST, self.port, timeout=60)
            buffer = memoryview(bytearray(RANGE_BYTES))
            for path, at, length in ranges[first::connections]:
                connection.request("GET", path, headers={"Range": f"bytes={at}-{at + length - 1}"})
                response = connection.getresponse()
                require(response.status == 206 and response.readinto(buffer) == length, f"reading {path} failed")
            connection.close()

        started = time.monotonic()
        with ThreadPoolExecutor(connections) as pool:
            list(pool.map(read, range(connections)))
        return sum(objects.values()) / 1e6 / (time.monotonic() - started)


class AdjacentNode(Node):
    """A node whose three ports follow `port_offset`."""

    client_port = property(lambda self: self.port_offset + 3 * self.number - 2)
    peer_port = property(lambda self: self.client_port + 1)
    admin_port = property(lambda self: self.client_port + 2)


class Nodes(Cluster):
    """A running cluster. With `is_tiered`, its objects are under the prefix `name`. `cleanup` deletes its data."""

    node_type = AdjacentNode
    ordinals = itertools.count(1)

    def __init__(self, options: argparse.Namespace, cleanup: ExitStack, name: str, is_tiered: bool, count: int = 1,
                 flags: tuple[str, ...] = ()):
        ordinal = next(self.ordinals)
        self.name = f"{ordinal}-{name}"
        self.timeout_s = options.timeout
        # The default of 10 s between checks would not fit in a run.
        self.more_flags = ["--monitor-check-ms=500", *flags,
                           *[f"--remote-storage=s3://{BUCKET}/{self.name}"] * is_tiered]
        super().__init__(options.work / "run" / self.name, options.port + 10 * ordinal, options.walrus)
        cleanup.callback(self.remove)
        with redirect_stdout(io.StringIO()):
            start_all(self, count)
        wait_healthy(self, self.processes)

    def flags(self, node: Node) -> list[str]:
        return [*super().flags(node), *self.more_flags]

    def remove(self) -> None:
        for node in self.nodes():
            if node.pid():
                node.signal(signal.SIGKILL)
            shutil.rmtree(node.dir / "data", ignore_errors=True)

    def restart(self, node: Node, wipe: bool = False) -> float:
        """Stops a node and starts it again. Returns the seconds from its start until it is ready."""
        node.signal(signal.SIGKILL if wipe else signal.SIGTERM)
        self.processes[node].wait()
        if wipe:
            shutil.rmtree(node.dir / "data")
        started = time.monotonic()
        self.start(node)

        def is_ready() -> bool:
            check_running(node, self.processes[node])
            return node.is_ready()

        wait_until(f"node {node.number} is ready", is_ready, self.timeout_s, poll_s=0.002)
        return time.monotonic() - started

    def metric(self, name: str) -> float:
        """Returns the largest value of a metric without labels on any node."""
        lines = [line.split() for node in self.nodes() for line in node.get("/metrics").splitlines()]
        return max(float(words[1]) for words in lines if words[:1] == [name])

    def peak_mb(self) -> float:
        """Returns the peak resident memory of the first node."""
        status = Path(f"/proc/{self.node(1).pid()}/status").read_text()
        return int(status.split("VmHWM:")[1].split()[0]) * 1024 / 1e6

    def snapshot_header(self) -> bytes:
        """Returns the header of the first node's metadata snapshot: its magic, version, checksum and length."""
        with open(self.node(1).dir / "data/metadata/snapshot", "rb") as file:
            return file.read(24)
