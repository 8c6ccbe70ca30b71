# `make help` lists the targets.

# Build outputs. Set TARGET (or CARGO_TARGET_DIR) to keep them elsewhere, for example in a cache.
TARGET ?= $(or $(CARGO_TARGET_DIR),$(CURDIR)/target)
# make splits paths at spaces. The path is made absolute because some recipes change directory.
ifneq ($(word 2,$(TARGET)),)
$(error make cannot build in "$(TARGET)", because the path contains a space. Run: make TARGET=/var/tmp/walrus-target $(MAKECMDGOALS))
endif
override TARGET := $(abspath $(TARGET))
# Builds that target this CPU get their own directory.
NATIVE := $(TARGET)/native-$(shell sh scripts/cpu-tag.sh)

# Benchmark options: make bench-all SYSTEMS=walrus,kafka PROFILE=smoke BENCH_DIR=/mnt/data
SYSTEMS ?=
PROFILE ?= quick
BENCH_DIR ?=
OUT ?=
WORKLOAD ?=
# Measure running Kafka-compatible clusters instead: make bench-all BOOTSTRAP=a:9092,b:9092 REPLICAS=3
# Compare two, with optional names: make bench-all BOOTSTRAP="old=a:9092,b:9092 new=c:9092,d:9092"
# These two are read only from the command line, so that an exported BOOTSTRAP cannot load a production cluster.
BOOTSTRAP :=
REPLICAS :=
ifneq ($(if $(BOOTSTRAP),$(SYSTEMS),$(REPLICAS)),)
$(error $(if $(BOOTSTRAP),BOOTSTRAP replaces SYSTEMS; give only one of them,REPLICAS applies only together with BOOTSTRAP))
endif

# The revision to compare against: make bench-baseline REV=main~20
REV ?= d547933
BASELINE = $(TARGET)/baseline/$(shell git rev-parse --short $(REV))

# The revision of the latest release. `make test-upgrade` rolls a cluster from it to the working tree and back.
PREVIOUS_RELEASE := 50ac37597c0e
PREVIOUS = $(TARGET)/previous-release/$(PREVIOUS_RELEASE)

# Local cluster options: make cluster-bootstrap NODES=5 SECURE=1, make cluster-kill N=2
NODES ?=
SECURE ?=
N ?=
PORT_OFFSET ?=

# Number of power cuts, first seed and durability: make power-cuts CUTS=100 SEED=7
CUTS ?=
SEED ?=
DURABILITY ?=

# Length of the soak test and of `make mutants`: make soak MINUTES=120 SEED=7
MINUTES ?=

# On x86_64 Linux, a prebuilt RocksDB is used, in the version that the binding in Cargo.lock expects. On other platforms,
# with ROCKSDB=source, and for the profile `reference`, it is compiled for this CPU, which takes about
# twenty minutes on two cores.
HOST := $(shell rustc -vV 2> /dev/null | sed -n 's/^host: //p')
ROCKSDB ?= $(if $(filter reference,$(PROFILE)),source,$(if $(filter x86_64-unknown-linux-gnu,$(HOST)),ready-made,source))
ROCKSDB_VERSION := $(shell sed -n '/^name = "librocksdb-sys"/{n;s/.*+\(.*\)"/\1/p;}' Cargo.lock)
ROCKSDB_HOME := $(TARGET)/rocksdb-$(ROCKSDB_VERSION)
ifneq ($(ROCKSDB),source)
ROCKSDB_LIB := $(ROCKSDB_HOME)/librocksdb.so
export ROCKSDB_LIB_DIR := $(ROCKSDB_HOME)

$(ROCKSDB_LIB): | setup
	scripts/download.sh rocksdb $(ROCKSDB_VERSION) $@
endif

# The same holds for librdkafka and LIBRDKAFKA=source; it compiles for about three minutes of CPU time. The download
# includes a Cargo configuration that links the prebuilt library instead of running the binding's build script. If the
# download fails, that file is missing, so Cargo compiles librdkafka, and the next `make` tries the download again.
LIBRDKAFKA ?= $(if $(filter reference,$(PROFILE)),source,$(if $(filter x86_64-unknown-linux-gnu,$(HOST)),ready-made,source))
LIBRDKAFKA_VERSION := $(shell sed -n '/^name = "rdkafka-sys"/{n;s/.*+\(.*\)"/\1/p;}' Cargo.lock)
ifeq ($(LIBRDKAFKA),ready-made)
LIBRDKAFKA_CONFIG := $(TARGET)/librdkafka-$(LIBRDKAFKA_VERSION)/cargo.toml
# Expanded in a recipe, after the download. `wildcard` would use a directory listing that make has cached before it.
WITH_LIBRDKAFKA = $(shell [ -f $(LIBRDKAFKA_CONFIG) ] && echo --config $(LIBRDKAFKA_CONFIG))

$(LIBRDKAFKA_CONFIG): | setup
	scripts/download.sh librdkafka $(LIBRDKAFKA_VERSION) $(@D)
else ifneq ($(LIBRDKAFKA),source)
$(error LIBRDKAFKA must be ready-made or source)
endif

# Compile only the drivers of the selected systems.
comma := ,
# Remote clusters need the same client as walrus-kafka, and no broker.
BUILT := $(if $(BOOTSTRAP),walrus-kafka,$(SYSTEMS))
chosen = $(if $(BUILT),$(findstring $(comma)$(1),$(comma)$(BUILT)),yes)
speaks_kafka = $(shell grep -ls '^protocol = "kafka"' $(patsubst %,drivers/systems/%/system.toml,$(subst $(comma), ,$(SYSTEMS))))
# The libraries for TLS and for S3 take minutes to compile, so only a run of the workload that needs them gets them.
# TLS=1 or TIERED=1 adds them to any other.
wanted = $(if $(WORKLOAD),$(findstring $(1),$(WORKLOAD)),$(shell grep -ls $(1) harness/profiles/$(PROFILE).toml $(PROFILE)))
runs = $(if $(BOOTSTRAP),,$(if $(call chosen,kafka)$(call chosen,walrus-kafka),$(call wanted,$(1))))
TLS := $(call runs,typical-tls)
TIERED := $(call runs,typical-tiered)
UPSTREAM := $(if $(BUILT),$(call chosen,upstream),$(shell grep -ls upstream harness/profiles/$(PROFILE).toml $(PROFILE)))
FEATURES := $(strip $(if $(call chosen,kafka)$(call chosen,walrus-kafka)$(if $(SYSTEMS),$(speaks_kafka)),kafka) $(if $(call chosen,rocksdb),rocksdb) $(if $(TLS),tls) $(if $(UPSTREAM),upstream))

PACKAGED := $(TARGET)/$(HOST)/packaged
PLAIN  = CARGO_TARGET_DIR=$(TARGET) cargo
# The profile whose results are published uses link-time optimisation and targets this CPU. The other profiles favour
# a short first build.
QUOTED := $(filter reference,$(PROFILE))
TUNED  = RUSTFLAGS="-C target-cpu=native" CARGO_TARGET_DIR=$(NATIVE) cargo
HARNESS = $(if $(QUOTED),$(NATIVE)/release,$(TARGET)/measure)/harness
ENGINE_TESTS = $(PLAIN) test --workspace --exclude walrus-benches --exclude walrus-drivers --exclude walrus-harness --exclude walrus-worker
# The slow tests mostly wait for timeouts, and each cluster has loopback addresses of its own.
SLOW_THREADS ?= 4
DRIVER_FEATURES = walrus-drivers/kafka,walrus-drivers/rocksdb,walrus-drivers/upstream$(if $(TLS),$(comma)walrus-drivers/tls)
SIM = $(PLAIN) test -q -p walrus-engine --features sim --test sim
# An optimised build pays off only for many seeds.
SIM_LONG = $(SIM) --profile sim
SCENARIOS = $(PLAIN) test --release -p walrus-engine --test cluster --
CLUSTER = python3 scripts/cluster.py --walrus $(TARGET)/release/walrus $(if $(PORT_OFFSET),--port-offset $(PORT_OFFSET))

# A target that runs real clients installs them in a directory of its own, such as target/queues for test-queues.
WORK = $(TARGET)/$(@:test-%=%)
VENV = $(WORK)/python/bin

# $(call install_python,<directory with a requirements.txt>)
define install_python
python3 -m venv $(WORK)/python
$(VENV)/pip install -q -r $(1)/requirements.txt
endef

# $(call install_jars,<pom.xml and Maven's options>,<subdirectory>). Maven would leave older versions on the class path.
define install_jars
rm -rf $(WORK)/$(2)
mvn -q -B -f $(1) dependency:copy-dependencies -DoutputDirectory=$(WORK)/$(2)
endef

.DEFAULT_GOAL := help
# Every target with a plain name is a command, although some share their name with a directory.
.PHONY: $(shell sed -n 's/^\([a-z-]*\):.*/\1/p' Makefile)

##@ Build

help: ## Show this list
	@awk 'BEGIN {FS = ":.*## "} /^##@ / {printf "%s%s\n", gap, substr($$0, 5); gap = "\n"} \
	  /^[a-z-]+:.*## / {printf "  make %-19s %s\n", $$1, $$2}' Makefile

setup: ## Install what the benchmark needs besides Rust, or print the command that does
	@SYSTEMS=$(or $(BUILT),all) ROCKSDB=$(ROCKSDB) LIBRDKAFKA=$(LIBRDKAFKA) TLS=$(if $(TLS),1) scripts/setup.sh

build: ## Build walrus and walrus-cli in target/release (needs only Rust)
	$(PLAIN) build --release

# With --target, the flag does not apply to procedural macros, which cannot be static.
dist: ## Build static binaries as a tarball, a Debian package and a wheel in target/dist (needs Linux and Python)
	@deploy/dist.sh --check
	RUSTFLAGS="-C target-feature=+crt-static" $(PLAIN) build --locked --profile packaged --target $(HOST) -p walrus-engine
	deploy/dist.sh $(PACKAGED) $(TARGET)/dist

clean: ## Remove build outputs and unpublished benchmark results
	$(PLAIN) clean
	find results -mindepth 1 -maxdepth 1 ! -name reference ! -name scale ! -name machines ! -name README.md ! -name index.html -exec rm -rf {} +

##@ Local cluster

cluster-bootstrap: build ## Start a local cluster of NODES=3 nodes in .cluster/ (ports from 9091; SECURE=1 for TLS and logins)
	$(CLUSTER) bootstrap $(if $(NODES),--nodes $(NODES)) $(if $(filter-out 0,$(SECURE)),--secure)

cluster-status: ## Show the nodes, leases, leaders and segments of the local cluster
	@$(CLUSTER) status

cluster-kill: ## Kill node N=2 with SIGKILL
	@$(CLUSTER) kill $(or $(N),$(error which node? make cluster-kill N=2))

cluster-restart: ## Restart node N=2 with its data
	@$(CLUSTER) restart $(or $(N),$(error which node? make cluster-restart N=2))

cluster-down: ## Stop the local cluster and keep its data
	@$(CLUSTER) down

##@ Test

# The tests wait for about half of their time, so two cores have room for a third thread.
test: ## Run the quick unit tests and single-node tests (needs only Rust)
	$(if $(filter 2,$(shell nproc 2> /dev/null)),RUST_TEST_THREADS=$(or $(RUST_TEST_THREADS),3)) $(ENGINE_TESTS)

# `make test` skips the tests marked `#[ignore = "slow"]`, and the programs with `test = false` in engine/Cargo.toml.
test-slow: seaweedfs ## Run the slow and multi-node tests, the simulation and the small TLA+ models (needs Python 3.11, Java, micromamba)
	$(ENGINE_TESTS) --lib --test broker --test clients -- --ignored --test-threads=$(SLOW_THREADS)
	$(ENGINE_TESTS) --test metadata --test cluster -- --test-threads=$(SLOW_THREADS)
	@$(MAKE) --no-print-directory test-sim
	@if python3 -c 'import tomllib' 2> /dev/null; then $(MAKE) --no-print-directory test-tla; \
	else echo "SKIPPED: the TLA+ specifications need Python 3.11"; fi

test-tiering: seaweedfs ## Run only the tests of tiered storage, against a real S3 server (needs micromamba)
	$(ENGINE_TESTS) --test cluster tiering::

seaweedfs:
	@scripts/install-seaweedfs.sh

# The simulated disk resolves file names through /proc.
test-sim:
	@if [ "$$(uname)" = Linux ]; then $(SIM); else echo "SKIPPED: the simulation needs Linux"; fi

test-tla:
	cd tla/tools && python3 -m unittest -q test_tlc
	python3 tla/tools/tlc.py small --skip-if-missing

# `--all-targets` skips the programs with `test = false` and overrides `--test`, so they need calls of their own. These
# select the same packages and profile, and therefore check few dependencies again.
lint: $(ROCKSDB_LIB) $(LIBRDKAFKA_CONFIG) ## Check formatting, vocabulary, licences and clippy (needs cargo-deny)
	cargo fmt --all --check
	python3 scripts/check_words.py
	python3 interop/conformance/page.py --check
	@command -v cargo-deny > /dev/null || { echo "make lint needs cargo-deny. Run: cargo install --locked cargo-deny"; exit 1; }
	cargo deny check licenses bans sources
	$(PLAIN) clippy $(WITH_LIBRDKAFKA) --profile measure --workspace --all-targets -- -D warnings
	$(PLAIN) clippy $(WITH_LIBRDKAFKA) --profile measure --workspace --test metadata --test cluster -- -D warnings
	$(PLAIN) clippy $(WITH_LIBRDKAFKA) --profile measure --workspace --features walrus-engine/sim --lib --test sim -- -D warnings

# The measurements, the power cuts and the soak test have targets of their own.
cluster-test: ## Run the cluster scenarios, including the long ones (SECURE=1; network partitions need root)
	WALRUS_TEST_SECURE=$(SECURE) $(SCENARIOS) --include-ignored --nocapture --test-threads=1 \
	  --skip measurements:: --skip soak:: --skip random_power_cuts

# The previous release gets its own target directory, for the same reason as in bench-baseline.
test-upgrade: ## Upgrade a loaded cluster from the previous release, downgrade it, and upgrade it again
	@git cat-file -e '$(PREVIOUS_RELEASE)^{commit}' || { echo "The previous release is not in this clone. Run: git fetch --unshallow"; exit 1; }
	@git --no-pager diff --exit-code --find-renames=100% --diff-filter=MD $(PREVIOUS_RELEASE) -- 'engine/*/golden/level*' || \
	  { echo "The formats of a released feature level must not change. See CONTRIBUTING.md."; exit 1; }
	mkdir -p $(PREVIOUS) && git archive $(PREVIOUS_RELEASE) | tar -x -C $(PREVIOUS)
	cd $(PREVIOUS) && CARGO_TARGET_DIR=$(PREVIOUS)/target cargo build --locked -p walrus-engine --no-default-features --bin walrus
	WALRUS_PREVIOUS_RELEASE=$(PREVIOUS)/target/debug/walrus $(ENGINE_TESTS) --test cluster -- --nocapture rolling_upgrade

test-kafka-clients: build ## Run librdkafka during failovers (needs Python)
	$(call install_python,interop)
	for scenario in producer plain-producer group; do \
	  $(VENV)/python interop/kafka_failover.py $$scenario --walrus $(TARGET)/release/walrus || exit 1; done

test-conformance: ## Run the tests of Kafka and of four clients: QUICK=1, SUITE=kafka, ONLY=Fetch, CONTROL=1 (needs Python, Java, Maven, Go, C++)
	$(if $(CONTROL),,$(PLAIN) build --bin walrus --bin walrus-cli)
	python3 interop/conformance/run.py --walrus $(TARGET)/debug/walrus --work $(WORK) $(if $(SUITE),--suite $(SUITE)) \
	  $(if $(QUICK),--quick) $(if $(ONLY),--only '$(value ONLY)') $(if $(AGAIN),--again) $(if $(CONTROL),--control) $(if $(UPDATE),--update)

damage: ## Damage every kind of file and object in every way and check the outcome, or QUICK=1, or ONLY=manifest (needs Linux, Python)
	$(PLAIN) build --bin walrus --bin walrus-cli
	$(call install_python,scripts/damage)
	$(VENV)/python scripts/damage --walrus $(TARGET)/debug/walrus --logs $(WORK)/logs \
	  $(if $(QUICK),--quick) $(if $(ONLY),--only '$(ONLY)') $(if $(UPDATE_DOCS),--page docs/damage.md)

test-object-stores: ## Run tiered storage against MinIO, Garage and rclone (needs Linux, Python, micromamba)
	$(PLAIN) build --bin walrus --bin walrus-cli
	$(call install_python,scripts/damage)
	micromamba create -q -y -p $(WORK)/servers -c conda-forge minio-server=2025.01.20.14.49.07 garage=2.2.0 rclone=1.73.3
	$(VENV)/python scripts/damage/servers.py --walrus $(TARGET)/debug/walrus --programs $(WORK)/servers/bin

test-leader-changes: build ## Run three Kafka clients through handovers, and time the Java producer (needs Python, Java, Maven, Go)
	$(call install_python,interop)
	$(call install_jars,interop/pom.xml,jars)
	$(VENV)/python interop/leader_changes/run.py --walrus $(TARGET)/release/walrus --jars $(WORK)/jars

test-queues: ## Run three share consumers through handovers and failovers (needs Python, Java, Maven, Go)
	$(PLAIN) build --bin walrus
	$(call install_python,interop)
	$(call install_jars,interop/pom.xml,jars)
	$(VENV)/python interop/queues/run.py --walrus $(TARGET)/debug/walrus --jars $(WORK)/jars

test-ends: ## Run seven Kafka clients to the end of mirrored, restored and compacted topics (needs Python, Java, Maven, Go)
	$(PLAIN) build --bin walrus --bin walrus-cli
	$(call install_python,interop/secure_clients)
	$(call install_jars,interop/pom.xml,jars)
	$(VENV)/python interop/ends/run.py --walrus $(TARGET)/debug/walrus --jars $(WORK)/jars

test-schemas: ## Decode the records of real serializers through two registries (needs Python, Java 21, Maven, Go, OpenSSL 3)
	$(PLAIN) build --bin walrus --bin walrus-cli
	$(call install_python,interop/schemas)
	go build -C interop/schemas/franz -o $(WORK)/franz
	$(VENV)/python interop/schemas/run.py --walrus $(TARGET)/debug/walrus --downloads $(WORK) $(if $(ONLY),--only $(ONLY))

test-racks: build ## Measure Java and librdkafka consumers that fetch from followers (needs Python, Java, Maven)
	$(call install_python,interop)
	$(call install_jars,interop/pom.xml,jars)
	$(VENV)/python interop/racks/run.py --walrus $(TARGET)/release/walrus --jars $(WORK)/jars

test-secure-clients: ## Run four Kafka clients and Kafka's tools against a secure cluster (needs Python, Java, Maven, OpenSSL 3)
	$(PLAIN) build --bin walrus --bin walrus-cli
	$(call install_python,interop/secure_clients)
	$(call install_jars,interop/pom.xml,jars)
	$(VENV)/python interop/secure_clients/run.py --walrus $(TARGET)/debug/walrus --jars $(WORK)/jars
	$(VENV)/python interop/secure_clients/turn_on.py --walrus $(TARGET)/debug/walrus --jars $(WORK)/jars

test-oauth: ## Log in with tokens from Keycloak and Kubernetes (needs Python, Java, Maven, Go, OpenSSL, micromamba)
	$(PLAIN) build --bin walrus --bin walrus-cli
	$(call install_python,interop/secure_clients)
	$(call install_jars,interop/pom.xml,jars)
	go build -C interop/oauth/franz -o $(WORK)/franz
	$(VENV)/python interop/oauth/run.py --walrus $(TARGET)/debug/walrus --downloads $(WORK)

test-exactly-once: ## Run Streams, Connect and Flink while nodes are killed, or ONLY=flink (needs Python, Java, Maven)
	$(PLAIN) build --bin walrus
	$(call install_python,interop)
	$(VENV)/python interop/exactly_once/run.py --walrus $(TARGET)/debug/walrus --work $(WORK) $(if $(ONLY),--only $(ONLY))

test-migration: ## Mirror topics and groups from a real Kafka, with faults (needs Python, Java, Maven)
	$(PLAIN) build --bin walrus --bin walrus-cli
	$(call install_python,interop)
	$(call install_jars,drivers/kafka/pom.xml,kafka)
	$(call install_jars,interop/exactly_once/pom.xml -P connect,mirror)
	$(VENV)/python interop/migration/run.py --walrus $(TARGET)/debug/walrus --work $(WORK) \
	  --kafka-jars $(WORK)/kafka --mirror-maker-jars $(WORK)/mirror $(if $(ONLY),--only $(ONLY))

test-examples: export WALRUS_BIN = $(TARGET)/debug/walrus
test-examples: ## Run the pytest, Go and JUnit examples against walrus --dev (needs Python, Go, Java and Maven)
	$(PLAIN) build --bin walrus --bin walrus-cli
	$(call install_python,examples/pytest)
	PYTHONPATH="$(CURDIR)/python" PYTEST_PLUGINS=walrus_broker.pytest_plugin \
	  $(VENV)/pytest -q -p no:cacheprovider examples/pytest python/tests
	cd examples/go && go test -count=1 ./...
	cd examples/junit && mvn -q -B test

# It does not depend on `dist`, so that it also runs on a machine without Rust.
test-wheel: ## Install the wheel of `make dist`, or WHEEL=<file>, in a new environment and test it (needs Python)
	python/test-wheel.sh $(or $(WHEEL),$(TARGET)/dist/*.whl)

# The last part deploys to a Kubernetes cluster, so it runs only if one is named: KUBE_CONTEXT=kind-kind IMAGE=walrus
test-deploy: needs-root dist ## Install and run the Debian package and the compose cluster (needs root and Docker)
	deploy/test.sh package $(TARGET)/dist/walrus_*.deb
	deploy/test.sh compose
	$(if $(KUBE_CONTEXT),deploy/test.sh kubernetes $(KUBE_CONTEXT) $(or $(IMAGE),walrus) $(PACKAGED)/walrus-cli,@echo "SKIPPED: Kubernetes needs KUBE_CONTEXT")

# Another version of Helm may render other white space, and the manifest would seem stale.
HELM := $(TARGET)/helm-4.2.0
$(HELM)/bin/helm:
	micromamba create -q -y -p $(HELM) -c conda-forge kubernetes-helm=4.2.0

KUBERNETES := $(TARGET)/kubernetes-1.34.3
$(KUBERNETES)/bin/kube-apiserver:
	micromamba create -q -y -p $(KUBERNETES) -c conda-forge kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd

manifest: $(HELM)/bin/helm ## Generate deploy/kubernetes.yaml from the Helm chart (needs micromamba)
	PATH="$(HELM)/bin:$$PATH" deploy/helm/check.sh --update

lint-helm: $(HELM)/bin/helm ## Check the Helm chart, and that the manifest matches it (needs micromamba)
	PATH="$(HELM)/bin:$$PATH" deploy/helm/check.sh

test-helm: needs-root lint-helm seaweedfs $(KUBERNETES)/bin/kube-apiserver ## Run the Helm chart's pods as processes, or ONLY=secure (needs root, Python, kcat, micromamba)
	$(PLAIN) build --bin walrus --bin walrus-cli
	PATH="$(HELM)/bin:$(KUBERNETES)/bin:$$HOME/.cache/walrus/seaweedfs/bin:$$PATH" \
	  python3 deploy/helm/test/run.py --walrus $(TARGET)/debug/walrus --work $(WORK) $(if $(ONLY),--only $(ONLY))

test-kafka-image: ## Build and run the replacement for apache/kafka, or use BINARIES=<dir> (needs Docker, Java, Maven)
	docker build -f deploy/Dockerfile -t walrus-kafka --target kafka $(if $(BINARIES),--build-context binaries=$(BINARIES)) .
	deploy/test-kafka-image.sh walrus-kafka
	cd examples/testcontainers && mvn -q -B test

test-drivers: setup harness ## Test the benchmark drivers against real Kafka and RocksDB (TLS=1 adds the tests over TLS)
	$(PLAIN) test $(WITH_LIBRDKAFKA) --profile measure -p walrus-drivers --features $(DRIVER_FEATURES)

test-harness: setup harness ## Test the benchmark harness
	$(PLAIN) test $(WITH_LIBRDKAFKA) --profile measure -p walrus-harness -p walrus-worker

# Two calls would build the dependencies twice, with different features.
test-benchmark: setup harness ## Run both of the above with one build
	$(PLAIN) test $(WITH_LIBRDKAFKA) --profile measure -p walrus-drivers -p walrus-harness -p walrus-worker --features $(DRIVER_FEATURES)

##@ Find bugs: simulation, model checking and fault injection

sim: ## Simulate a three-node cluster: SEEDS=1000, or SEED=42 TRACE=1, or BUG=<name>
	$(SIM_LONG) -- $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),200) --first $(or $(FIRST),0)) $(if $(BUG),--bug $(BUG)) $(if $(TRACE),--trace)

sim-liveness: ## Simulate three, five and seven nodes of which a minority stays faulty: SEEDS=1000
	$(SIM_LONG) -- --liveness --seeds $(or $(SEEDS),200) --first $(or $(FIRST),0)

sim-bugs: ## Inject each known bug in turn; the simulation must find it within 1,000 seeds
	$(SIM_LONG) -- --bugs

# The simulation records every step, and TLC checks that the specification allows it.
trace-check: ## Check SEEDS=20 simulation runs against the specification, starting at FIRST=0
	rm -rf $(TARGET)/steps && mkdir -p $(TARGET)/steps
	$(SIM_LONG) -- --seeds $(or $(SEEDS),20) --first $(or $(FIRST),0) --steps $(TARGET)/steps
	python3 tla/tools/tlc.py traces --steps $(TARGET)/steps

tlc: ## Model-check all TLA+ configurations
	python3 tla/tools/tlc.py run

tlc-small: ## Model-check the small configurations (about a minute)
	python3 tla/tools/tlc.py small

tlc-deep: ## Check larger bounds with random simulation
	python3 tla/tools/tlc.py deep

tlc-mutants: ## Check that TLC detects each deliberately weakened specification
	python3 tla/tools/tlc.py mutants

# The wrapper changes the generated code without cargo's knowledge, so this build gets its own directory. It starts
# from the workspace's lock file, so that it tests the versions that the broker uses.
fuzz: ## Fuzz each parser for SECONDS=60, or ONLY=<target>; SAVE=1 updates the corpus (needs C++ and Python)
	cp Cargo.lock fuzz/Cargo.lock
	CARGO_TARGET_DIR=$(TARGET)/fuzz RUSTC_WRAPPER="$(CURDIR)/fuzz/instrument.sh" cargo build --manifest-path fuzz/Cargo.toml
	python3 fuzz/run.py $(TARGET)/fuzz/debug/walrus-fuzz $(TARGET)/fuzz/inputs $(if $(SECONDS),--seconds $(SECONDS)) $(if $(ONLY),--only $(ONLY)) $(if $(SAVE),--save)

mutants: ## Test the tests with random bugs in the lines changed SINCE=<revision>, for MINUTES=20 (needs cargo-mutants)
	python3 scripts/mutants.py --since $(or $(SINCE),$(error since which revision? make mutants SINCE=main)) \
	  --work $(TARGET)/mutants $(if $(MINUTES),--minutes $(MINUTES)) $(if $(AGAIN),--again)

# Two stacked file systems ensure that only fsynced data survives a cut. See engine/crates/faults/src/machine.rs.
power-cuts: needs-root ## Cut the power of real clusters CUTS=20 times (SEED=1, DURABILITY=synced; needs root)
	CUTS=$(CUTS) SEED=$(SEED) DURABILITY=$(DURABILITY) $(SCENARIOS) --ignored --exact --nocapture power_cuts::random_power_cuts_violate_no_guarantee

power-cuts-reused: needs-root ## Cut the power CUTS=20 times while expired files are overwritten (SEED=1; needs root)
	CUTS=$(CUTS) SEED=$(SEED) $(SCENARIOS) --ignored --nocapture power_cuts::random_power_cuts_of_reused_files

power-cuts-trickle: needs-root ## Cut the power CUTS=20 times while 1,200 partitions share fsyncs (SEED=1; needs root)
	CUTS=$(CUTS) SEED=$(SEED) $(SCENARIOS) --ignored --nocapture power_cuts::random_power_cuts_of_trickling

# This build loses data on purpose, so it gets its own directory and cannot be mistaken for the real broker.
power-cuts-control: needs-root ## Show that the power-cut test detects a build that skips an fsync (needs root)
	CARGO_TARGET_DIR=$(TARGET)/lying-flush cargo test -p walrus-engine --features lying-flush --test cluster -- --exact --nocapture power_cuts::a_build_that_omits_one_fsync_loses_records

test-file-systems: needs-root ## Run the crash tests on ext4, XFS and Btrfs, or ONLY=xfs (needs root, xfsprogs, btrfs-progs)
	CARGO_TARGET_DIR=$(TARGET) CUTS=$(or $(CUTS),6) SEED=$(SEED) scripts/test-file-systems.sh $(or $(ONLY),ext4 xfs btrfs)

partial-failures: needs-root ## Time the clients while one node is half broken: QUICK=1, ONLY=learner, SYSTEMS=walrus,kafka (needs root, nftables, Python)
	$(PLAIN) build --bin walrus --bin walrus-cli
	$(call install_python,scripts/partial_failures)
	$(if $(findstring kafka,$(SYSTEMS)),scripts/download.sh kafka)
	$(VENV)/python scripts/partial_failures --walrus $(TARGET)/debug/walrus --work $(WORK) $(if $(SYSTEMS),--systems $(SYSTEMS)) \
	  $(if $(QUICK),--quick) $(if $(ONLY),--only "$(ONLY)") $(if $(JOBS),--jobs $(JOBS)) $(if $(AGAIN),--again) \
	  $(if $(UPDATE_DOCS),--page docs/partial-failures.md)

soak: needs-root seaweedfs ## Inject faults into a loaded cluster for MINUTES=20 (SEED=1, DURABILITY=synced; needs root)
	MINUTES=$(MINUTES) SEED=$(SEED) DURABILITY=$(DURABILITY) $(SCENARIOS) --ignored --exact --nocapture soak::random_faults_violate_no_guarantee

needs-root:
	@[ "$$(id -u)" = 0 ] || { echo 'This target creates loop devices or namespaces, which needs root. Run: sudo env "PATH=$$PATH" "HOME=$$HOME" make $(MAKECMDGOALS)'; exit 1; }

##@ Benchmark

bench-all: $(if $(BOOTSTRAP),probe) setup harness ## Benchmark, verify and chart all systems in results/latest/index.html
	$(HARNESS) run --profile $(PROFILE) $(if $(BOOTSTRAP),,--yes) $(if $(WORKLOAD),--workload $(WORKLOAD)) $(if $(SYSTEMS),--systems $(SYSTEMS)) $(if $(BENCH_DIR),--bench-dir $(BENCH_DIR)) $(if $(OUT),--out $(OUT)) \
	  $(if $(BOOTSTRAP),--bootstrap '$(BOOTSTRAP)') $(if $(REPLICAS),--replicas $(REPLICAS))

# Rejects a wrong address before the long build.
probe: | setup
	@$(PLAIN) run -q --profile measure -p walrus-probe -- '$(REPLICAS)' '$(BOOTSTRAP)'

# The baseline needs its own target directory: in a shared one, cargo treats two checkouts of a package as the same
# package and may leave the wrong binary behind.
bench-baseline: build $(LIBRDKAFKA_CONFIG) ## Compare the broker with revision REV in nine interleaved pairs per row
	mkdir -p $(BASELINE) && git archive $(REV) | tar -x -C $(BASELINE)
	cd $(BASELINE) && CARGO_TARGET_DIR=$(BASELINE)/target cargo build --release --bin walrus
	$(PLAIN) build $(WITH_LIBRDKAFKA) --profile measure -p walrus-harness --no-default-features --features kafka
	cp $(TARGET)/release/walrus $(TARGET)/measure/harness $(TARGET)/baseline/
	$(TARGET)/baseline/harness run --yes --baseline $(BASELINE)/target/release/walrus $(if $(OUT),--out $(OUT))

cluster-scale: WORK = $(TARGET)/scale
cluster-scale: ## Chart the costs of up to 45 nodes and 100,000 partitions, or ONLY=nodes (needs Linux, Python, Java, Maven)
	$(PLAIN) build --profile measure -p walrus-engine --bin walrus -p walrus-harness --bin harness --no-default-features
	$(call install_python,scripts/cluster_scale)
	$(if $(call chosen,kafka),-scripts/download.sh kafka)
	$(VENV)/python scripts/cluster_scale --walrus $(TARGET)/measure/walrus --harness $(TARGET)/measure/harness \
	  $(if $(ONLY),--only $(ONLY)) $(if $(SYSTEMS),--systems $(SYSTEMS)) $(if $(OUT),--out $(OUT)) $(if $(BENCH_DIR),--bench-dir $(BENCH_DIR))

measure-tiering: WORK = $(TARGET)/tiered-costs
measure-tiering: build seaweedfs ## Measure what tiered storage costs, or ONLY=catch-up (needs Linux, Python, kcat, micromamba)
	$(call install_python,interop/tiered_costs)
	$(VENV)/python interop/tiered_costs/run.py --walrus $(TARGET)/release/walrus --work $(WORK) $(if $(ONLY),--only $(ONLY))

bench-micro: ## Run the engine's micro-benchmarks
	$(PLAIN) bench -p walrus-benches

# Each measurement is a module of engine/tests/cluster/measurements, whose comment lists its options.
MEASUREMENTS := idle many_segments raft_entries rollover_pause starved
measure: ## Measure a cluster: NAME=idle, many_segments, raft_entries, rollover_pause or starved
	$(SCENARIOS) --ignored --nocapture measurements::$(or $(filter $(MEASUREMENTS),$(NAME)),$(error which one? NAME is one of: $(MEASUREMENTS)))::

# Kafka's jars are downloaded during the build. If that fails, the harness reports Kafka as missing.
WITH_JARS = $(if $(call chosen,kafka),scripts/download.sh kafka $(if $(TIERED),tiered) & trap wait EXIT;)
# The harness runs the broker binary that it finds in its own directory.
harness: $(if $(call chosen,rocksdb),$(ROCKSDB_LIB)) $(if $(filter kafka,$(FEATURES)),$(LIBRDKAFKA_CONFIG)) | setup
ifneq ($(QUOTED),)
	$(if $(BOOTSTRAP),,$(PLAIN) build --release --bin walrus)
	$(WITH_JARS) $(TUNED) build $(WITH_LIBRDKAFKA) --release -p walrus-harness --no-default-features --features "png $(FEATURES)"
	$(if $(BOOTSTRAP),,@cp $(TARGET)/release/walrus $(NATIVE)/release/walrus)
else
	$(WITH_JARS) $(PLAIN) build $(WITH_LIBRDKAFKA) --profile measure $(if $(BOOTSTRAP),,-p walrus-engine --bin walrus) -p walrus-harness --bin harness --no-default-features $(if $(FEATURES),--features "$(patsubst %,walrus-harness/%,$(FEATURES))$(if $(TLS), walrus-engine/security)$(if $(TIERED), walrus-engine/remote-storage)")
endif

publish: harness ## Add RUN=results/latest to results/machines and regenerate results/index.html
	$(HARNESS) publish $(or $(RUN),results/latest)
