"""Installs the chart in the cluster of cluster.py, and uses it."""

import base64
import json
import os
import re
import shutil
import ssl
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.helm.cluster import GATEWAY, TIMEOUT_S, Cluster, Pod, eventually, request, run
from tests.install import ROOT
from tests.support import add_selection, option_parser, run_main

HERE = Path(__file__).resolve().parent
CHART = ROOT / "deploy/helm/walrus"
MONITORS = "/apis/monitoring.coreos.com/v1"
BUCKET_KEYS = {"AWS_ACCESS_KEY_ID": "test-key", "AWS_SECRET_ACCESS_KEY": "test-secret"}
START = time.monotonic()


def passed(what: str) -> None:
    print(f"{time.monotonic() - START:4.0f} s  {what}", flush=True)


def documented(marker: str) -> str:
    """Returns the block of commands in docs/kubernetes.md that contains `marker`."""
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/kubernetes.md").read_text(), re.DOTALL)
    [block] = [it for it in blocks if marker in it]
    return block


class Release:
    """An installation in a namespace of its own, which enforces the `restricted` Pod Security level."""

    def __init__(self, cluster: Cluster, namespace: str, release: str = "walrus", name: str = "walrus"):
        self.cluster = cluster
        self.namespace = namespace
        self.release = release
        self.name = name
        self.directory = cluster.work / namespace
        self.directory.mkdir()
        self.records = []
        self.client = []  # The options of kcat.
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        cluster.create("/api/v1/namespaces", namespace, labels=labels)
        run("kubectl", "config", "set-context", "--current", "--namespace", namespace)

    def shell(self, commands: str) -> None:
        run("bash", "-ec", commands, cwd=self.directory)

    def helm(self, *values: str) -> None:
        """Installs or upgrades the release with the file of values that is named after the namespace."""
        arguments = [self.release, CHART, "--values", HERE / f"{self.namespace}.yaml",
                     *(f"--set={it}" for it in ("image.repository=walrus", *values))]
        run("kubectl", "apply", "--server-side", "--force-conflicts", "--dry-run=server", "--validate=strict",
            "--warnings-as-errors", "--filename=-", stdin=run("helm", "template", *arguments))
        run("helm", "upgrade", "--install", *arguments)

    def pods(self) -> list[Pod]:
        return self.cluster.running(self.namespace)

    def cli(self, *arguments, stdin: str = "") -> str:
        return self.pods()[0].cli(*arguments, stdin=stdin)

    def wait_for_rollout(self) -> None:
        run("kubectl", "rollout", "status", f"--timeout={TIMEOUT_S}s", f"statefulset/{self.name}")

    def wait_until_healthy(self, count: int) -> None:
        eventually(f"{count} pods are ready", lambda: [it.is_ready for it in self.pods()] == [True] * count)
        eventually("the cluster is healthy", lambda: self.cli("cluster", "status"))
        assert all(it.probe("livenessProbe") for it in self.pods())

    def kcat(self, *arguments, stdin: str = "") -> str:
        return self.cluster.outside("timeout", TIMEOUT_S, "kcat", *self.client, *arguments, stdin=stdin)

    def produce(self) -> None:
        """Writes to every partition from outside, and so to every leader."""
        records = [f"{number}:{number}" for number in range(len(self.records), len(self.records) + 60)]
        self.kcat("-P", "-t", "orders", "-K:", "-X", "enable.idempotence=true", stdin="\n".join(records))
        self.records += [it.partition(":")[2] for it in records]

    def expect_records(self) -> None:
        found = self.kcat("-C", "-t", "orders", "-e", "-q").split()
        assert sorted(found, key=int) == self.records, f"read {len(found)} of {len(self.records)} records"

    def expect_brokers(self, *addresses: str) -> None:
        brokers = json.loads(self.kcat("-L", "-J"))["brokers"]
        assert {it["id"]: it["name"] for it in brokers} == dict(enumerate(addresses, 1)), brokers

    def racks(self) -> list[str]:
        return [it["rack"] for it in json.loads(self.cli("cluster", "status", "--json"))["nodes"]]

    def scrape(self) -> None:
        """Fetches the metrics of each pod as its annotations and the PodMonitor tell Prometheus to."""
        monitor = self.cluster.get(f"{MONITORS}/namespaces/{self.namespace}/podmonitors/{self.name}")["spec"]
        [endpoint] = monitor["podMetricsEndpoints"]

        def read(reference: dict) -> str:
            return self.cluster.secret(self.namespace, reference["name"])[reference["key"]]

        tls = server_name = None
        headers = {}
        if endpoint.get("scheme") == "https":
            tls = ssl.create_default_context(cadata=read(endpoint["tlsConfig"]["ca"]["secret"]))
            server_name = endpoint["tlsConfig"]["serverName"]
            login = ":".join(read(endpoint["basicAuth"][it]) for it in ("username", "password"))
            headers["Authorization"] = f"Basic {base64.b64encode(login.encode()).decode()}"
        for pod in self.pods():
            labels = pod.metadata["labels"]
            assert monitor["selector"]["matchLabels"].items() <= labels.items()
            assert labels[monitor["jobLabel"]].startswith("walrus"), "the alert rules would not match the job"
            port = pod.port(endpoint["port"])
            expected = {"scrape": "true", "scheme": endpoint.get("scheme", "http"), "port": str(port),
                        "path": endpoint["path"]}
            assert {key: pod.metadata["annotations"][f"prometheus.io/{key}"] for key in expected} == expected
            code, body = request(pod.address, port, endpoint["path"], tls, server_name, headers=headers)
            assert code == 200 and "\nwalrus_ready 1" in body, (code, body[:200])
            assert 'topic="orders"' in body, "the metrics of topics are missing"

    def evict(self, pod: Pod) -> int:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
        return self.cluster.call("POST", f"{pod.path}/eviction", eviction)[0]

    def remove(self) -> None:
        run("kubectl", "delete", "statefulset", self.name)
        eventually("the pods are gone", lambda: not self.cluster.get("/api/v1/pods")["items"])


def start_bucket(cluster: Cluster) -> None:
    data = cluster.work / "bucket"
    data.mkdir()
    cluster.spawn(cluster.work / "seaweedfs.log", "weed", "server", "-s3", "-dir=.", f"-ip={GATEWAY}",
                  "-s3.port.iceberg=0", "-master.telemetry=false", "-master.volumeSizeLimitMB=64", "-volume.max=100",
                  cwd=data, env=os.environ | BUCKET_KEYS)
    eventually("the bucket exists", lambda: request(GATEWAY, 8888, "/buckets/records/", method="POST")[0] == 201)


def cordon(cluster: Cluster, machine: str, is_cordoned: bool) -> None:
    assert cluster.call("PATCH", f"/api/v1/nodes/{machine}", {"spec": {"unschedulable": is_cordoned}})[0] == 200


def test_secure(cluster: Cluster) -> None:
    start_bucket(cluster)
    it = Release(cluster, "secure")
    run("kubectl", "create", "secret", "generic", "walrus-bucket",
        *(f"--from-literal={name}={value}" for name, value in BUCKET_KEYS.items()))
    label = "topology.kubernetes.io/zone"
    zone = cluster.get("/api/v1/nodes/c1")["metadata"]["labels"][label]
    run("kubectl", "label", "node", "c1", f"{label}-")
    it.helm()
    it.shell("\n".join(re.findall(r"^  (walrus-cli cert .*|kubectl .* create secret .*)$",
                                  run("helm", "get", "notes", "walrus"), re.MULTILINE)))
    eventually("a pod waits for the third zone", lambda: len(it.pods()) == 2 and "topology spread" in run(
        "kubectl", "get", "pods", "--field-selector=spec.nodeName=", "--output=jsonpath={..message}"))
    run("kubectl", "label", "node", "c1", f"{label}={zone}")
    it.wait_until_healthy(3)
    passed("secure: the cluster forms with the Secret from the chart's notes")

    zones = [f"zone-{pod.spec['nodeName'][0]}" for pod in it.pods()]
    assert it.racks() == zones and len(set(zones)) == 3, (it.racks(), zones)
    passed("secure: each node's rack is its machine's zone, and a pod waits for a missing zone")

    it.cli("topic", "create", "orders", "--partitions=6", "--config=remote.storage.enable=true",
           "--config=local.retention.ms=10s")
    it.cli("user", "create", "alice", "--new-password-file=/dev/stdin", stdin="a long test password")
    it.cli("acl", "add", "--user=alice", "--producer", "--consumer", "--topic=orders", "--group=billing")
    settings = ["security.protocol=SASL_SSL", f"ssl.ca.location={it.directory / 'walrus-certs/ca.pem'}",
                "ssl.endpoint.identification.algorithm=https", "sasl.mechanism=PLAIN", "sasl.username=alice",
                "sasl.password=a long test password"]
    addresses = [f"walrus-{node}.example.com:19094" for node in (1, 2, 3)]
    it.client = ["-b", ",".join(addresses), *(f"-X{setting}" for setting in settings)]
    it.expect_brokers(*addresses)
    it.produce()
    it.expect_records()
    [policy] = cluster.get("/apis/networking.k8s.io/v1/namespaces/secure/networkpolicies")["items"]
    public = {port["port"] for rule in policy["spec"]["ingress"] if "from" not in rule for port in rule["ports"]}
    assert public == {it.pods()[0].port("external")}, public
    inside = [{"port": it.pods()[0].port(name), "protocol": "TCP"} for name in ("client", "admin")]
    monitoring = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
    assert {"ports": inside, "from": [{"podSelector": {}}, monitoring]} in policy["spec"]["ingress"], policy
    passed("secure: an outside client produces and consumes through the load balancers")

    # `kubectl exec` needs a kubelet, so the commands for the pod go to a file.
    it.shell('kubectl() { if [ $1 = exec ]; then echo "$*" >> in-pod; else command kubectl "$@"; fi; }\n'
             + documented("walrus-metrics"))
    for line in (it.directory / "in-pod").read_text().splitlines():
        it.cli(*line.partition("walrus-cli ")[2].split(), stdin=(it.directory / "password").read_text())
    eventually("every node knows the user of Prometheus", lambda: it.scrape() is None)
    passed("secure: the metrics can be scraped")

    variables = os.environ | {name: value for name, value in it.pods()[0].variables.items() if name.startswith("AWS_")}
    read = ["walrus-cli", "consume", "orders", "--remote=s3://records/walrus"]
    eventually("the bucket has the records", lambda: sorted(run(*read, env=variables).split(), key=int) == it.records)
    passed("secure: the records reach the bucket")

    old = it.pods()
    it.helm("resources.limits.memory=3Gi")
    with ThreadPoolExecutor() as threads:
        rollout = threads.submit(it.wait_for_rollout)
        writes = threads.submit(lambda: [it.produce() for _ in iter(rollout.done, True)])
        while not rollout.done():
            # On a busy machine, a node that is not being replaced can also be unready for a moment.
            assert sum(pod.has_been_ready for pod in it.pods()) >= 2, "the update has stopped two nodes at once"
            time.sleep(0.1)
        rollout.result()
        writes.result()
    it.wait_until_healthy(3)
    assert not set(old) & set(it.pods())
    it.expect_records()
    passed(f"secure: an update replaces one pod at a time, and keeps all {len(it.records)} records")

    # Its volume ties the first pod to this machine, so it stays down.
    first, second, _ = it.pods()
    cordon(cluster, first.spec["nodeName"], True)
    eventually("the budget allows an eviction", lambda: it.evict(first) == 201)
    assert it.evict(second) == 429
    eventually("the evicted pod has stopped", lambda: first.process.poll() is not None)
    it.produce()
    it.expect_records()
    assert it.evict(second) == 429
    cordon(cluster, first.spec["nodeName"], False)
    it.wait_until_healthy(3)
    passed("secure: the disruption budget allows one eviction, and the other zones keep serving")
    it.remove()


def test_open(cluster: Cluster) -> None:
    it = Release(cluster, "open", release="events", name="walrus-events")
    it.helm()
    it.wait_until_healthy(3)
    assert it.racks() == ["basement"] * 3
    it.cli("topic", "create", "orders", "--partitions=6")
    addresses = [f"machines.example.com:3009{node}" for node in (1, 2, 3, 4)]
    it.client = ["-b", addresses[0]]
    it.expect_brokers(*addresses[:3])
    it.produce()
    it.expect_records()
    eventually("every node exports the topic", lambda: it.scrape() is None)
    passed("open: an outside client produces and consumes through node ports, and the metrics can be scraped")

    it.helm("replicas=4")
    it.wait_for_rollout()
    it.wait_until_healthy(4)
    it.expect_brokers(*addresses)
    it.produce()
    it.cli("cluster", "decommission", "4", "--yes")
    it.helm("replicas=3")
    it.wait_for_rollout()
    it.wait_until_healthy(3)
    it.expect_brokers(*addresses[:3])
    it.expect_records()
    passed("open: a fourth node is added and removed")
    it.remove()


def test_manifest(cluster: Cluster) -> None:
    it = Release(cluster, "manifest")
    (it.directory / "deploy").symlink_to(ROOT / "deploy")
    it.shell(documented("deploy/kubernetes.yaml").replace("ns=default", "ns=manifest"))
    it.wait_until_healthy(3)
    assert len({pod.spec["nodeName"] for pod in it.pods()}) == 3
    service = "--addr=walrus.manifest.svc:9091"
    it.cli(service, "topic", "create", "orders")
    it.cli(service, "produce", "orders", stdin="1\n2\n3\n")
    run("kubectl", "delete", "pods", "--all")
    it.wait_until_healthy(3)
    assert it.cli(service, "consume", "orders").split() == ["1", "2", "3"]
    passed("manifest: the cluster forms with the documented commands, and survives the replacement of all pods")
    it.remove()


TESTS = {"secure": test_secure, "open": test_open, "manifest": test_manifest}


def main() -> None:
    parser = option_parser(__doc__)
    add_selection(parser, "--only", TESTS)
    options = parser.parse_args()
    if os.getpid() != 1:
        # When the first process of a PID namespace exits, the kernel ends the others.
        os.execvp("unshare", ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child", sys.executable,
                              "-m", __package__, *sys.argv[1:]])
    binaries = options.walrus.parent
    work = options.work
    os.environ["PATH"] = f"{binaries}:{os.environ['PATH']}"
    os.environ["KUBECACHEDIR"] = str(work / "cache")
    os.umask(0o022)
    shutil.rmtree(work, ignore_errors=True)
    work.mkdir(parents=True, mode=0o700)
    print(f"The logs are in {work}.", flush=True)
    cluster = Cluster(work, binaries)
    # The Prometheus Operator would define this kind. Here it has no schema.
    version = {"name": "v1", "served": True, "storage": True,
               "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}}
    cluster.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "podmonitors.monitoring.coreos.com",
                   spec={"group": "monitoring.coreos.com", "scope": "Namespaced", "versions": [version],
                         "names": {"kind": "PodMonitor", "plural": "podmonitors"}})
    eventually("PodMonitors can be created", lambda: cluster.call("GET", f"{MONITORS}/podmonitors")[0] == 200)
    for name in options.only:
        TESTS[name](cluster)
    print("PASSED: the chart in a cluster without kubelets")


if __name__ == "__main__":
    run_main(main)
