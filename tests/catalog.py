"""The suites of `make check`: what each does, what it needs, and which options it takes."""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Suite:
    """The runner installs what the suite needs, runs its `shell` commands, and then its Python module, if it has one.

    The module has the suite's name, with underscores. It gets `--work`, a directory of its own, and `--walrus`.
    """

    name: str
    does: str
    # Examples, such as `ONLY=flink`. An option whose example is 1 is a switch. The module gets `--only=flink`, and the
    # shell commands get a variable.
    options: tuple[str, ...] = ()
    # A key of `install.BUILDS`, or None if the suite uses no broker or builds its own.
    broker: str | None = "debug"
    # The switch with which the suite runs without a broker.
    without_broker: str | None = None
    root: bool = False
    # The programs that the machine must have, besides those with which the runner installs the packages below.
    programs: str = ""
    # Whether it needs the packages of requirements.txt.
    python: bool = False
    # The arguments of `install.jars`, by the name of the subdirectory of `--work` that gets the jars.
    jars: dict[str, str] = field(default_factory=dict)
    # A package of the Go module, which becomes the program `go-client` in `--work`.
    go: str | None = None
    # Each entry names the packages of one conda environment, whose programs are then on the PATH.
    conda: tuple[str, ...] = ()
    seaweedfs: bool = False
    # The commands run in the root of the repository. Besides the options, they get WORK, WALRUS_BIN if there is a
    # broker, and the variables that the Makefile passes to the runner.
    shell: str = ""


CLIENT_JARS = {"jars": "tests/pom.xml"}
# Another version of Helm may render other white space, and deploy/kubernetes.yaml would seem stale.
HELM = "kubernetes-helm=4.2.0"
KUBERNETES = "kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd"

CLIENTS = [
    Suite("conformance", "Run the tests of Kafka and of four client libraries, which also need Go and C++",
          ("QUICK=1", "PROJECT=kafka", "ONLY=<regex>", "AGAIN=1", "CONTROL=1", "UPDATE=1"), without_broker="CONTROL",
          programs="java javac mvn"),
    Suite("differential", "Compare the answers of walrus --dev and Kafka to generated histories",
          ("QUICK=1", "SEEDS=200", "FIRST=<seed>", "REPLAY=<file>", "KAFKA=<host:port>"), python=True,
          jars={"kafka": "drivers/kafka/pom.xml"}),
    Suite("kafka-clients", "Run librdkafka's producer and a group during failovers", ("ONLY=group",),
          broker="release", python=True),
    Suite("moves", "Run 13 clients while leaders move or nodes stop; some need a JDK, Maven, Go or micromamba",
          ("QUICK=1", "ONLY=backlog", "CLIENTS=kafkajs,sarama"), broker="release", programs="node npm", python=True),
    Suite("leader-changes", "Test three clients' use of leader hints and epochs, and time Java's", ("ONLY=wait",),
          broker="release", python=True, jars=CLIENT_JARS, go="leader_changes/franz"),
    Suite("queues", "Run three share consumers through handovers and failovers", ("ONLY=rotations", "CLIENT=java"),
          python=True, jars=CLIENT_JARS, go="queues/franz"),
    Suite("ends", "Run seven clients to the end of mirrored, restored and compacted topics", ("ONLY=sarama",),
          python=True, jars=CLIENT_JARS, go="ends/go"),
    Suite("web-uis", "Make the calls behind the pages of Kafka UI and Redpanda Console", ("ONLY=secure", "CLIENT=java"),
          python=True, jars=CLIENT_JARS, go="web_uis/franz"),
    Suite("racks", "Measure Java and librdkafka consumers that fetch from followers", ("ONLY=tail", "CLIENT=java"),
          broker="release", programs="javac", python=True, jars=CLIENT_JARS),
    Suite("exactly-once", "Run Streams, Connect and Flink while nodes are killed", ("ONLY=flink",),
          programs="java javac mvn", python=True),
    Suite("migration", "Mirror topics and groups from a real Kafka, with faults", ("ONLY=groups",), python=True,
          jars={"kafka": "drivers/kafka/pom.xml", "mirror": "tests/exactly_once/pom.xml -P connect,mirror"}),
    Suite("schemas", "Decode the records of real serializers through two registries",
          ("ONLY=srfake",), programs="java mvn openssl", python=True, go="schemas/franz"),
    Suite("secure-clients", "Run four clients and Kafka's tools against a secure cluster", ("ONLY=<regex>",),
          programs="openssl", python=True, jars=CLIENT_JARS),
    Suite("oauth", "Log in with tokens from Keycloak and Kubernetes",
          programs="openssl", python=True, jars=CLIENT_JARS, go="oauth/franz", conda=(KUBERNETES,)),
]

FAULTS = [
    # The measurements, the power cuts and the soak test have targets of their own.
    Suite("cluster-test", "Run the cluster scenarios, including the long ones; network partitions need root",
          ("SECURE=1",), broker=None, programs="cargo", shell="""
          WALRUS_TEST_SECURE=$SECURE cargo test --release -p walrus-engine --test cluster -- --include-ignored \
              --nocapture --test-threads=1 --skip measurements:: --skip soak:: --skip random_power_cuts
          cargo test --release -p walrus-engine --test in_process -- --ignored ::long::"""),
    Suite("damage", "Damage every kind of file and object in every way, and check the outcome",
          ("QUICK=1", "ONLY=<regex>", "UPDATE_DOCS=1"), python=True),
    Suite("partial-failures", "Time the clients while one node is half broken, or most disks are slow",
          ("QUICK=1", "ONLY=<regex>", "SYSTEMS=walrus,kafka", "JOBS=4", "AGAIN=1", "UPDATE_DOCS=1"), root=True,
          programs="nft ip tc ss nsenter unshare setpriv setsid fsfreeze mkfs.ext4", python=True),
    Suite("file-systems", "Run the crash tests on ext4, XFS and Btrfs", ("ONLY=xfs", "CUTS=6", "SEED=<number>"),
          broker=None, root=True, programs="cargo unshare",
          shell="CUTS=${CUTS:-6} tests/file-systems.sh ${ONLY:-ext4 xfs btrfs}"),
    Suite("upgrade", "Upgrade a loaded cluster from the previous release, downgrade it, and do both after power cuts",
          broker=None, programs="cargo git", shell="tests/upgrade.sh"),
    Suite("tiering", "Run only the Rust tests of tiered storage, against a real S3 server",
          broker=None, programs="cargo", seaweedfs=True,
          shell="env $ENGINE_TESTS --test cluster -- --include-ignored tiering::"),
    Suite("object-stores", "Run tiered storage against MinIO, Garage and rclone",
          python=True, conda=("minio-server=2025.01.20.14.49.07 garage=2.2.0 rclone=1.73.3",)),
    # The wrapper changes the generated code without cargo's knowledge, so this build gets its own directory. It starts
    # from the workspace's lock file, so that it tests the versions that the broker uses.
    Suite("fuzz", "Fuzz each parser; SAVE updates the corpus", ("SECONDS=60", "ONLY=<target>", "SAVE=1"),
          broker=None, programs="cargo c++", shell="""
          cp Cargo.lock tests/fuzz/Cargo.lock
          export CARGO_TARGET_DIR="$WORK" RUSTC_WRAPPER="$PWD/tests/fuzz/instrument.sh"
          cargo build --manifest-path tests/fuzz/Cargo.toml"""),
]

PACKAGES = [
    Suite("examples", "Run the pytest, Go, JUnit and shell examples against walrus --dev",
          programs="go java mvn jq", python=True, shell="""
          PYTHONPATH="$PWD/deploy/python" PYTEST_PLUGINS=walrus_broker.pytest_plugin \
              pytest -q -p no:cacheprovider -o faulthandler_timeout=300 -o faulthandler_exit_on_timeout=true \
              examples/pytest deploy/python/tests
          PATH="${WALRUS_BIN%/*}:$PATH" examples/shell/orders.sh
          (cd examples/go && go test -count=1 ./...)
          (cd examples/junit && mvn -q -B test)"""),
    # It does not build the wheel, so that it also runs on a machine without Rust.
    Suite("wheel", "Install the wheel of `make dist` in a new environment, and test it", ("WHEEL=<file>",),
          broker=None, shell="deploy/python/test-wheel.sh ${WHEEL:-$TARGET/dist/*.whl}"),
    Suite("deploy", "Install and run the Debian package, the compose cluster and, in a named cluster, the manifest",
          ("KUBE_CONTEXT=kind-kind", "IMAGE=walrus"), broker=None, root=True,
          programs="cargo docker kcat lintian debootstrap systemd-nspawn", shell="""
          make dist
          deploy/test.sh package "$TARGET"/dist/walrus_*.deb
          deploy/test.sh compose
          [ -n "$KUBE_CONTEXT" ] || { echo "SKIPPED: Kubernetes needs KUBE_CONTEXT"; exit; }
          deploy/test.sh kubernetes "$KUBE_CONTEXT" "${IMAGE:-walrus}" $PACKAGED/walrus-cli"""),
    Suite("kafka-image", "Build and run the replacement for apache/kafka", ("BINARIES=<directory>",),
          broker=None, programs="docker java mvn", shell="""
          docker build -f deploy/Dockerfile -t walrus-kafka --target kafka \
              ${BINARIES:+--build-context "binaries=$BINARIES"} .
          deploy/test-kafka-image.sh walrus-kafka
          cd examples/testcontainers && mvn -q -B test"""),
    Suite("containers", "Start that image's files as compose files do, without Docker, and compare its scripts",
          ("ONLY=<regex>",), root=True, programs="kcat nc ip unshare", jars=CLIENT_JARS),
    # Zig compiles the C code of the dependencies.
    Suite("macos", "Check that the programs and their tests compile for macOS on Arm", broker=None, programs="rustup",
          shell="""
          rustup target add aarch64-apple-darwin
          python3 -m venv "$WORK/zig" && . "$WORK/zig/bin/activate"
          pip install -q cargo-zigbuild==0.24.1 ziglang==0.17.1
          CARGO_TARGET_DIR=$TARGET cargo-zigbuild check ${ENGINE_TESTS#*cargo test} --bins --tests --keep-going \
              --target aarch64-apple-darwin"""),
    Suite("arm", "Run the quick start, the store's tests and a data directory of this machine on emulated Arm",
          ("PAGES=16384",), programs="rustup aarch64-linux-gnu-gcc qemu-aarch64", shell="tests/arm.sh"),
    Suite("lint-console", "Check the names and types in the console's JavaScript", broker=None, programs="npx", shell="""
          npx --yes --package typescript@7.1.2 tsc --allowJs --checkJs --noEmit --strict false \
              engine/src/admin/console/*.js"""),
    Suite("lint-helm", "Check the Helm chart, and that the manifest matches it; UPDATE is `make manifest`",
          ("UPDATE=1",), broker=None, conda=(HELM,), shell="deploy/helm/check.sh ${UPDATE:+--update}"),
    Suite("helm", "Run the Helm chart's pods as processes", ("ONLY=secure",), root=True,
          programs="kcat ip openssl unshare nsenter", conda=(HELM, KUBERNETES), seaweedfs=True,
          shell="deploy/helm/check.sh"),
]

GROUPS = {"Real clients": CLIENTS, "Faults": FAULTS, "Packages and examples": PACKAGES}
SUITES = {suite.name: suite for group in GROUPS.values() for suite in group}
