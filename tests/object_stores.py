"""Offloads, damages, repairs and restores a topic with MinIO and Garage, and is refused by rclone.

It also checks that MinIO and Garage accept the settings in docs/tiered-storage.md.
"""

import argparse
import os
import signal
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError
from confluent_kafka.admin import AdminClient, NewTopic

from scripts.local_cluster import HOST, wait_until
from tests.damage.nodes import TIMEOUT_S, Cluster, Reader, Writer, variables_of
from tests.support import free_port, is_listening, option_parser, require, run_main

RECORDS = 500
# A segment is uploaded in several parts.
RECORD_BYTES, SEGMENT_BYTES = 200_000, 24 << 20
TIERED = {"remote.storage.enable": "true", "local.retention.ms": "1", "segment.bytes": str(SEGMENT_BYTES),
          "segment.ms": "3600000"}


def start_minio(root: Path, port: int, key: str, secret: str):
    variables = os.environ | {"MINIO_ROOT_USER": key, "MINIO_ROOT_PASSWORD": secret, "MINIO_BROWSER": "off"}
    command = ["minio", "server", "--address", f"{HOST}:{port}", "--certs-dir", root / "certs", root / "data"]
    return command, variables, []


def start_garage(root: Path, port: int, key: str, secret: str):
    (config := root / "garage.toml").write_text(f"""
        metadata_dir = "{root}/meta"
        data_dir = "{root}/data"
        metadata_fsync = true
        data_fsync = true
        replication_factor = 1
        rpc_bind_addr = "{HOST}:{(rpc_port := free_port())}"
        rpc_public_addr = "{HOST}:{rpc_port}"
        rpc_secret = "{secret}"
        s3_api = {{ s3_region = "us-east-1", api_bind_addr = "{HOST}:{port}" }}""")
    garage = ["garage", "-c", config]

    def set_up() -> None:
        def run(*arguments) -> str:
            return subprocess.run([*garage, *arguments], check=True, capture_output=True, text=True).stdout

        run("layout", "assign", "-z", "here", "-c", "10G", run("node", "id", "-q").partition("@")[0])
        run("layout", "apply", "--version", "1")
        run("key", "import", "--yes", key, secret)
        run("key", "allow", "--create-bucket", key)

    return [*garage, "server"], None, [set_up]


def start_rclone(root: Path, port: int, key: str, secret: str):
    (root / "data").mkdir()
    command = ["rclone", "serve", "s3", "--addr", f"{HOST}:{port}", "--auth-key", f"{key},{secret}", root / "data"]
    return command, None, []


@contextmanager
def cluster_on(start, options: argparse.Namespace, size: int):
    """Yields a running cluster, and a client of the server with its bucket."""
    with tempfile.TemporaryDirectory(prefix="walrus-s3-") as scratch:
        root, endpoint = Path(scratch), variables_of(port := free_port())
        key, secret = endpoint["AWS_ACCESS_KEY_ID"], endpoint["AWS_SECRET_ACCESS_KEY"]
        command, variables, steps = start(root, port, key, secret)
        server = subprocess.Popen(command, env=variables, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        cluster = Cluster(options.walrus, root / "cluster", size, endpoint)
        try:
            wait_until("the server listens", lambda: is_listening(port))
            for step in steps:
                step()
            store = boto3.client("s3", endpoint["AWS_REGION"], endpoint_url=endpoint["AWS_ENDPOINT_URL"],
                                 aws_access_key_id=key, aws_secret_access_key=secret, config=Config(proxies={}))
            store.create_bucket(Bucket="bucket")
            cluster.start_ready()
            yield cluster, store
        finally:
            cluster.stop()
            server.kill()
            server.wait()


def create(cluster: Cluster, topic: str):
    """Returns the error, if any."""
    admin = AdminClient(cluster.config())
    [created] = admin.create_topics([NewTopic(topic, 1, len(cluster.nodes()), config=TIERED)],
                                    request_timeout=TIMEOUT_S).values()
    return created.exception()


def keys(store, suffix: str) -> list[str]:
    return [it["Key"] for it in store.list_objects_v2(Bucket="bucket").get("Contents", []) if it["Key"].endswith(suffix)]


def read_all(cluster: Cluster, last: bytes) -> dict[int, bytes]:
    with Reader(cluster, ["t"]) as reader:
        wait_until("the topic is read", lambda: reader.has_seen({last}))
        return reader.records["t"]


def check_damage(cluster: Cluster, store) -> None:
    require(create(cluster, "t") is None, "the topic is refused")
    values, writer = [str(index).encode().ljust(RECORD_BYTES) for index in range(RECORDS)], Writer(cluster)
    for value in values:
        writer.send("t", "", value)
    wait_until("the records are acknowledged", writer.is_done)
    cluster.alter({"t": {"segment.ms": 100}})
    wait_until("they are evicted", lambda: cluster.remote("t", "first_local_offset") == RECORDS)
    require(read_all(cluster, values[-1]) == dict(enumerate(values)), "the evicted records differ")
    require(cluster.check_bucket().returncode == 0, "an intact bucket fails the check")

    cluster.stop(signal.SIGTERM)
    for key in keys(store, ".manifest"):
        store.delete_object(Bucket="bucket", Key=key)
    cluster.start_ready()
    require(read_all(cluster, values[-1]) == dict(enumerate(values)), "records are lost with the manifest")
    wait_until("the manifest is replaced", lambda: cluster.check_bucket().returncode == 0)

    key = max(keys(store, ".seg")[:-1], key=lambda it: store.head_object(Bucket="bucket", Key=it)["ContentLength"])
    kept = store.get_object(Bucket="bucket", Key=key, Range=f"bytes=0-{SEGMENT_BYTES // 2}")["Body"].read()
    store.put_object(Bucket="bucket", Key=key, Body=kept)
    require((done := cluster.check_bucket()).returncode == 1, f"the check misses a truncated object: {done}")
    require(cluster.run_cli("topic", "repair", "t", "--accept-loss").returncode == 0, "the loss cannot be accepted")
    [gap] = cluster.state("t")["possible_loss"]
    intact = {offset: value for offset, value in enumerate(values) if not gap["from"] <= offset < gap["next"]}
    require(values[gap["from"] - 1] in kept and values[gap["from"]] not in kept, f"{gap} is not the damage")
    require(read_all(cluster, values[-1]) == intact, "the records around the gap differ")
    wait_until("the manifest states the gap", lambda: cluster.check_bucket().returncode == 0)
    restored = cluster.run_cli("consume", "t", "--remote", cluster.url).stdout.encode().splitlines()
    require(restored == list(intact.values()), "the bucket returns other records")

    require(cluster.run_cli("topic", "delete", "t").returncode == 0, "the topic cannot be deleted")
    wait_until("its objects are deleted", lambda: not keys(store, ".seg") + keys(store, ".manifest"))


def check_advice(store, aborts_uploads: bool, has_versions: bool) -> None:
    def is_accepted(call, **arguments) -> bool:
        try:
            call(Bucket="bucket", **arguments)
            return True
        except ClientError:
            return False

    def accepts_rule(action: dict) -> bool:
        rules = [{"ID": "rule", "Status": "Enabled", "Filter": {"Prefix": ""}, **action}]
        return is_accepted(store.put_bucket_lifecycle_configuration, LifecycleConfiguration={"Rules": rules})

    require(accepts_rule({"AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}}) == aborts_uploads,
            "the advice on unfinished uploads is wrong")
    require(is_accepted(store.put_bucket_versioning, VersioningConfiguration={"Status": "Enabled"}) == has_versions,
            "the advice on versioning is wrong")
    require(not has_versions or accepts_rule({"NoncurrentVersionExpiration": {"NoncurrentDays": 7}}),
            "the advice on earlier versions is wrong")


def check_refusal(cluster: Cluster) -> None:
    error = create(cluster, "t")
    require("nothing could be restored" in str(error), f"a tiered topic is not refused: {error}")


def main() -> None:
    options = option_parser(__doc__).parse_args()
    servers = [("MinIO", start_minio, False, True), ("Garage", start_garage, True, False)]
    for name, start, aborts_uploads, has_versions in servers:
        with cluster_on(start, options, 3) as (cluster, store):
            # With versioning, if the server has it.
            check_advice(store, aborts_uploads, has_versions)
            check_damage(cluster, store)
        print(f"{name}: ok", flush=True)
    with cluster_on(start_rclone, options, 1) as (cluster, _):
        check_refusal(cluster)
    print("rclone: refused")


if __name__ == "__main__":
    run_main(main)
