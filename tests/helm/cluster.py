"""A Kubernetes cluster without containers. It changes the network, so it must run in namespaces of its own.

The API server, the controllers and the scheduler are real. `Cluster` stands in for the kubelet, the cluster's DNS and
the load balancers: it runs each scheduled pod as a process with its own address, root directory and user.
"""

import base64
import contextlib
import http.client
import itertools
import json
import os
import re
import secrets
import socket
import ssl
import subprocess
import sys
import threading
import time
import traceback
from functools import partial
from pathlib import Path

from scripts.local_cluster import wait_until

GATEWAY = "10.244.0.1"  # This namespace, as the pods see it.
EDGE = "192.0.2.1"  # This namespace, as the outside sees it.
API_PORT = 6443
# The first letter is the zone.
MACHINES = ["a1", "a2", "a3", "b1", "c1"]
# What deploy/Dockerfile sets.
IMAGE_VARIABLES = {"PATH": "/image:/usr/bin:/usr/sbin:/bin:/sbin", "WALRUS_DATA_DIR": "/var/lib/walrus"}
TIMEOUT_S = 180
POLL_S = 0.5

eventually = partial(wait_until, timeout_s=TIMEOUT_S, poll_s=POLL_S, ignoring=(AssertionError, OSError))


def run(*command, stdin: str = "", **options) -> str:
    """Returns the command's stdout. Raises AssertionError, with its output, if it fails."""
    done = subprocess.run(list(map(str, command)), input=stdin, text=True, capture_output=True, timeout=2 * TIMEOUT_S,
                          **options)
    assert done.returncode == 0, f"{' '.join(done.args)} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


def background(task, *arguments) -> None:
    """Runs `task` in a thread. An exception there ends the test, which would otherwise only time out."""
    def guarded():
        try:
            task(*arguments)
        except Exception:
            traceback.print_exc()
            sys.stderr.flush()
            os._exit(1)
    threading.Thread(target=guarded, daemon=True).start()


def request(host: str, port: int, path: str, tls: ssl.SSLContext | None = None, server_name: str | None = None, *,
            method: str = "GET", body: str | None = None, headers: dict | None = None,
            timeout_s: float = 60) -> tuple[int, str]:
    """Returns the status and the body of an HTTP response. Raises OSError if there is none."""
    with contextlib.closing(http.client.HTTPConnection(host, port, timeout=timeout_s)) as connection:
        connection.connect()
        if tls:
            connection.sock = tls.wrap_socket(connection.sock, server_hostname=server_name or host)
        try:
            connection.request(method, path, body, headers or {})
            response = connection.getresponse()
            return response.status, response.read().decode()
        except http.client.HTTPException as error:
            raise OSError(error) from error


def unverified_tls() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


class Pod:
    """The process of a pod with one container. Raises LookupError if a Secret or one of its keys is missing."""

    def __init__(self, cluster: "Cluster", pod: dict):
        self.cluster = cluster
        self.metadata = pod["metadata"]
        self.spec = pod["spec"]
        [self.container] = self.spec["containers"]
        self.name = self.metadata["name"]
        self.namespace = self.metadata["namespace"]
        self.path = f"/api/v1/namespaces/{self.namespace}/pods/{self.name}"
        self.root = cluster.work / "pods" / self.metadata["uid"]
        self.user = "{runAsUser}:{runAsGroup}".format(**self.spec["securityContext"])
        self.is_ready = False
        self.has_been_ready = False
        self.is_deleted = threading.Event()
        self.variables = {}
        for variable in self.container["env"]:
            self.variables[variable["name"]] = self.value_of(variable)
        self.mounts = [self.prepare(mount) for mount in self.container["volumeMounts"]]

    def expand(self, text: str) -> str:
        return re.sub(r"\$\((\w+)\)", lambda match: self.variables.get(match[1], match[0]), text)

    def value_of(self, variable: dict) -> str:
        match variable.get("valueFrom"):
            case None:
                return self.expand(variable["value"])
            case {"secretKeyRef": {"name": name, "key": key}}:
                return self.cluster.secret(self.namespace, name)[key]
            case {"fieldRef": {"fieldPath": "metadata.namespace"}}:
                return self.namespace
            case {"fieldRef": {"fieldPath": path}} if label := re.fullmatch(r"metadata\.labels\['(.*)'\]", path):
                return self.metadata["labels"].get(label[1], "")
        raise NotImplementedError(variable)

    def prepare(self, mount: dict) -> str:
        """Creates a volume's files, and returns the shell command that mounts it, if it needs one."""
        [volume] = [it for it in self.spec["volumes"] if it["name"] == mount["name"]]
        target = self.root / mount["mountPath"].lstrip("/")
        target.mkdir(parents=True, exist_ok=True)
        group = self.spec["securityContext"]["fsGroup"]
        match volume:
            case {"secret": {"secretName": name, "defaultMode": mode}}:
                for key, value in self.cluster.secret(self.namespace, name).items():
                    (target / key).write_text(value)
                    (target / key).chmod(mode)
                    os.chown(target / key, 0, group)
                return ":"
            case {"persistentVolumeClaim": {"claimName": name}}:
                claim = self.cluster.get(f"/api/v1/namespaces/{self.namespace}/persistentvolumeclaims/{name}")
                source = self.cluster.work / "volumes" / claim["spec"]["volumeName"]
                (source / "lost+found").mkdir(0o700, parents=True, exist_ok=True)  # As on a new ext4 volume.
                os.chown(source, 0, group)
                source.chmod(0o2775)
                return f"mount --bind '{source}' '{target}'"
            case {"projected": _}:  # The service account's token.
                return ":"
        raise NotImplementedError(volume)

    def start(self, number: int) -> None:
        self.address = f"10.244.0.{number}"
        network = f"pod{number}"
        run("sh", "-ec", f"""
            ip netns add {network}
            ip link add {network} master pods up type veth peer eth0 netns {network}
            ip -n {network} address add {self.address}/24 dev eth0
            ip -n {network} link set eth0 up
            ip -n {network} link set lo up""")
        shared = {name: f"/{name}" for name in ("usr", "bin", "sbin", "lib", "lib64", "etc/ssl", "proc", "sys", "dev")}
        for name, source in (shared | {"image": self.cluster.binaries}).items():
            if os.path.exists(source):
                (self.root / name).mkdir(parents=True)
                self.mounts.append(f"mount --bind -o ro '{source}' '{self.root / name}'")
        # `ip netns exec` gives the process its own mounts, so that deleting the pod's directory cannot reach them.
        script = "\n".join([*self.mounts, f"exec chroot --userspec={self.user} '{self.root}' walrus \"$@\""])
        self.log = self.cluster.work / f"{self.namespace}-{self.name}.log"
        self.process = self.cluster.spawn(self.log, "ip", "netns", "exec", network, "sh", "-ec", script, "sh",
                                          *map(self.expand, self.container["args"]),
                                          env=IMAGE_VARIABLES | self.variables)
        background(self.supervise)

    def supervise(self) -> None:
        self.report()
        while not self.is_deleted.wait(POLL_S):
            assert self.process.poll() is None, f"{self.name} has exited:\n{self.log.read_text()[-2000:]}"
            if self.is_ready != self.probe("readinessProbe"):
                self.is_ready = not self.is_ready
                self.has_been_ready = True
                self.report()
        self.is_ready = False
        self.process.terminate()
        status = self.process.wait(self.spec["terminationGracePeriodSeconds"])
        assert status == 0, f"{self.name} exited with {status} after SIGTERM"
        self.cluster.call("DELETE", self.path, {"gracePeriodSeconds": 0})

    def report(self) -> None:
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        ready = {"type": "Ready", "status": str(self.is_ready), "lastTransitionTime": now}
        status = {"phase": "Running", "podIP": self.address, "podIPs": [{"ip": self.address}], "conditions": [ready]}
        code, body = self.cluster.call("PATCH", f"{self.path}/status", {"status": status})
        assert code == 200, body

    def port(self, name: str) -> int:
        return {it["name"]: it["containerPort"] for it in self.container["ports"]}[name]

    def probe(self, kind: str) -> bool:
        get = self.container[kind]["httpGet"]
        tls = unverified_tls() if get["scheme"] == "HTTPS" else None
        try:
            return request(self.address, self.port(get["port"]), get["path"], tls, timeout_s=10)[0] == 200
        except OSError:
            return False

    def cli(self, *arguments, stdin: str = "") -> str:
        """Runs `walrus-cli` as `kubectl exec` would."""
        user, group = self.user.split(":")
        enter = f"nsenter --target {self.process.pid} --net --mount --root --wd --setuid {user} --setgid {group}"
        # Container runtimes also give the pipe to the user, who could not open /dev/stdin otherwise.
        return run("sh", "-ec", f'chown {user} /dev/stdin; exec {enter} walrus-cli "$@"', "sh", *arguments, stdin=stdin,
                   env=IMAGE_VARIABLES | self.variables)


class Cluster:
    """Starts the cluster, and sets KUBECONFIG. Its processes end with the PID namespace."""

    def __init__(self, work: Path, binaries: Path):
        self.work = work
        self.binaries = binaries
        self.token = secrets.token_hex(16)
        self.pods: dict[str, Pod] = {}  # By UID.
        self.endpoints = {}  # The addresses and ports behind each Service, by its namespace and name.
        self.exposed = set()
        self.numbers = itertools.count(10)
        # The outside has no route to the pods, and none of the cluster's names.
        (work / "hosts").write_text(f"{EDGE} machines.example.com\n")
        run("sh", "-ec", f"""
            mount -t tmpfs none /run
            ip link set lo up
            ip link add pods address 02:00:00:00:00:01 up type bridge
            ip address add {GATEWAY}/24 dev pods
            ip netns add outside
            ip link add edge up type veth peer eth0 netns outside
            ip address add {EDGE}/24 dev edge
            ip -n outside address add 192.0.2.2/24 dev eth0
            ip -n outside link set eth0 up""")
        self.start_control_plane()
        self.add_machines()
        background(self.reconcile)

    def spawn(self, log: Path, *command, **options) -> subprocess.Popen:
        with open(log, "a") as file:
            return subprocess.Popen(list(map(str, command)), stdin=subprocess.DEVNULL, stdout=file, stderr=file,
                                    **options)

    def call(self, method: str, path: str, body: dict | None = None) -> tuple[int, str]:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        return request("127.0.0.1", API_PORT, path, unverified_tls(), method=method, body=body and json.dumps(body),
                       headers={"Authorization": f"Bearer {self.token}", "Content-Type": kind})

    def get(self, path: str) -> dict:
        code, body = self.call("GET", path)
        if code == 404:
            raise LookupError(path)
        assert code == 200, body
        return json.loads(body)

    def create(self, path: str, name: str, *, labels=None, annotations=None, **fields) -> None:
        metadata = {"name": name, "labels": labels, "annotations": annotations}
        code, body = self.call("POST", path, {"metadata": metadata, **fields})
        assert code == 201, body

    def secret(self, namespace: str, name: str) -> dict[str, str]:
        data = self.get(f"/api/v1/namespaces/{namespace}/secrets/{name}")["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def running(self, namespace: str) -> list[Pod]:
        """Returns the pods that have a process and are not being deleted, in the order of their names."""
        pods = [it for it in list(self.pods.values()) if it.namespace == namespace and not it.is_deleted.is_set()]
        return sorted(pods, key=lambda it: it.name)

    def outside(self, *command, stdin: str = "") -> str:
        script = f"mount --bind '{self.work / 'hosts'}' /etc/hosts; exec \"$@\""
        return run("ip", "netns", "exec", "outside", "sh", "-ec", script, "sh", *command, stdin=stdin)

    def start_control_plane(self) -> None:
        work = self.work
        key = work / "service-accounts.key"
        server = f"https://127.0.0.1:{API_PORT}"
        config = os.environ["KUBECONFIG"] = str(work / "kubeconfig")
        Path(config).touch(0o600)
        Path(config).write_text(json.dumps({
            "clusters": [{"name": "test", "cluster": {"server": server, "insecure-skip-tls-verify": True}}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test", "apiVersion": "v1", "kind": "Config"}))
        (work / "users.csv").write_text(f"{self.token},admin,admin,system:masters\n")
        run("openssl", "genrsa", "-out", key, "2048")
        self.spawn(work / "etcd.log", "etcd", f"--data-dir={work / 'etcd'}", "--unsafe-no-fsync")
        self.spawn(work / "kube-apiserver.log", "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379",
                   f"--secure-port={API_PORT}", f"--advertise-address={GATEWAY}", f"--cert-dir={work}",
                   f"--token-auth-file={work / 'users.csv'}", f"--service-account-issuer={server}",
                   f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}",
                   "--service-cluster-ip-range=10.96.0.0/24", "--endpoint-reconciler-type=none",
                   # On by default from Kubernetes 1.35.
                   "--feature-gates=PodTopologyLabelsAdmission=true",
                   # No kubelet would remove the taint of a new machine.
                   "--disable-admission-plugins=TaintNodesByCondition")
        eventually("the API server is ready", lambda: self.call("GET", "/readyz")[0] == 200)
        common = [f"--kubeconfig={config}", "--leader-elect=false", "--secure-port=0"]
        controllers = "statefulset,disruption,endpointslice,persistentvolume-binder,pvc-protection,serviceaccount"
        self.spawn(work / "kube-controller-manager.log", "kube-controller-manager", *common,
                   f"--controllers={controllers},garbagecollector")
        self.spawn(work / "kube-scheduler.log", "kube-scheduler", *common)

    def add_machines(self) -> None:
        self.create("/apis/storage.k8s.io/v1/storageclasses", "local", provisioner="kubernetes.io/no-provisioner",
                    volumeBindingMode="WaitForFirstConsumer",
                    annotations={"storageclass.kubernetes.io/is-default-class": "true"})
        for machine in MACHINES:
            self.create("/api/v1/nodes", machine, status={"capacity": {"cpu": "8", "memory": "32Gi", "pods": "20"}},
                        labels={"kubernetes.io/hostname": machine, "topology.kubernetes.io/zone": f"zone-{machine[0]}"})
            here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [machine]}
            for number in range(8):
                self.create("/api/v1/persistentvolumes", f"{machine}-{number}", spec={
                    "capacity": {"storage": "50Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "local",
                    "local": {"path": "/unused"},
                    "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}}})

    def reconcile(self) -> None:
        while True:
            self.reconcile_pods()
            self.reconcile_services()
            time.sleep(POLL_S)

    def reconcile_pods(self) -> None:
        for pod in self.get("/api/v1/pods")["items"]:
            uid = pod["metadata"]["uid"]
            if "deletionTimestamp" in pod["metadata"]:
                self.pods[uid].is_deleted.set()
            elif uid not in self.pods and "nodeName" in pod["spec"]:
                try:
                    new = Pod(self, pod)
                except LookupError:
                    continue
                new.start(next(self.numbers))
                self.pods[uid] = new

    def reconcile_services(self) -> None:
        hosts = ["127.0.0.1 localhost"]
        endpoints = {}
        for group in self.get("/apis/discovery.k8s.io/v1/endpointslices")["items"]:
            namespace = group["metadata"]["namespace"]
            service = group["metadata"]["labels"]["kubernetes.io/service-name"]
            for endpoint in group["endpoints"] or []:
                if endpoint["conditions"]["ready"]:
                    [address] = endpoint["addresses"]
                    targets = [(address, it["port"]) for it in group["ports"]]
                    endpoints.setdefault((namespace, service), []).extend(targets)
                    if "hostname" in endpoint:
                        domain = f"{service}.{namespace}.svc"
                        hosts.append(f"{address} {endpoint['hostname']}.{domain} {domain}")
        self.endpoints = endpoints
        for pod in self.pods.values():
            (pod.root / "etc/hosts.new").write_text("\n".join(hosts) + "\n")
            (pod.root / "etc/hosts.new").replace(pod.root / "etc/hosts")
        for service in self.get("/api/v1/services")["items"]:
            key = (service["metadata"]["namespace"], service["metadata"]["name"])
            if service["spec"]["type"] != "ClusterIP" and key not in self.exposed:
                self.exposed.add(key)
                background(self.forward, socket.create_server(self.expose(service)), key)

    def expose(self, service: dict) -> tuple[str, int]:
        """Returns the outside address of a Service. A load balancer gets its name as from ExternalDNS."""
        [port] = service["spec"]["ports"]
        if service["spec"]["type"] == "NodePort":
            return EDGE, port["nodePort"]
        address = f"192.0.2.{next(self.numbers)}"
        run("ip", "address", "add", f"{address}/24", "dev", "edge")
        with open(self.work / "hosts", "a") as hosts:
            print(address, service["metadata"]["annotations"]["external-dns.alpha.kubernetes.io/hostname"], file=hosts)
        return address, port["port"]

    def forward(self, listener: socket.socket, service: tuple[str, str]) -> None:
        def copy(source: socket.socket, target: socket.socket) -> None:
            with contextlib.suppress(OSError):
                while data := source.recv(1 << 16):
                    target.sendall(data)
            with contextlib.suppress(OSError):
                target.shutdown(socket.SHUT_RDWR)

        while True:
            client, _ = listener.accept()
            try:
                server = socket.create_connection(secrets.choice(self.endpoints[service]))
            except (KeyError, OSError):
                client.close()
                continue
            background(copy, client, server)
            background(copy, server, client)
