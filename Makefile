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
# Start the brokers on other machines, over ssh: make bench-all HOSTS=hosts.toml
HOSTS :=
PROFILE ?= $(if $(HOSTS),hosts,quick)
BENCH_DIR ?=
OUT ?=
# Built-in workloads or files, and parameters that replace theirs: WORKLOAD=orders.toml SET="partitions=8 codec=lz4,zstd"
# DRY_RUN=1 only checks them, and prints the plan.
WORKLOAD ?=
SET :=
DRY_RUN :=
# More rounds give narrower intervals: ROUNDS=20. CONTROL=kafka compares a system with itself. VERBOSE=1 prints every run.
ROUNDS :=
CONTROL :=
VERBOSE :=
RUN_OPTIONS = $(if $(WORKLOAD),--workload '$(WORKLOAD)') $(foreach setting,$(SET),--set '$(setting)') \
  $(if $(filter-out 0,$(DRY_RUN)),--dry-run) $(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(filter-out 0,$(VERBOSE)),--verbose) \
  $(if $(BENCH_DIR),--bench-dir $(BENCH_DIR)) $(if $(OUT),--out $(OUT))
# Measure running Kafka-compatible clusters instead: make bench-all BOOTSTRAP=a:9092,b:9092 REPLICAS=3
# Compare two, with optional names: make bench-all BOOTSTRAP="old=a:9092,b:9092 new=c:9092,d:9092"
# With TLS or a login, add a client.properties to a cluster: make bench-all BOOTSTRAP=a:9093@client.properties
# These two are read only from the command line, so that an exported BOOTSTRAP cannot load a production cluster.
BOOTSTRAP :=
REPLICAS :=
ifneq ($(if $(BOOTSTRAP),$(SYSTEMS),$(REPLICAS)),)
$(error $(if $(BOOTSTRAP),BOOTSTRAP replaces SYSTEMS; give only one of them,REPLICAS applies only together with BOOTSTRAP))
endif

ifneq ($(and $(HOSTS),$(BOOTSTRAP)),)
$(error HOSTS starts brokers, and BOOTSTRAP measures running ones; give only one of them)
endif
ifneq ($(and $(HOSTS),$(filter reference,$(PROFILE))$(filter bench-baseline,$(MAKECMDGOALS))),)
$(error HOSTS works only with bench-all, and not with the profile reference, which is compiled for this CPU)
endif

ifneq ($(and $(filter bench-all bench-baseline bench-micro setup test-benchmark,$(MAKECMDGOALS)),$(filter-out Linux,$(shell uname))),)
$(error The benchmark needs Linux, because it measures through /proc. Run it in a Linux VM. For the broker itself, see docs/install.md)
endif

# The revision of the latest release. The suite `upgrade` rolls a cluster from it to the working tree and back.
PREVIOUS_RELEASE := 76367f54

# The revision to compare against: make bench-baseline REV=main~20
REV ?= $(PREVIOUS_RELEASE)
BASELINE = $(TARGET)/baseline/$(shell git rev-parse --short $(REV))

# Local cluster options: make cluster-bootstrap NODES=5 SECURE=1, make cluster-kill N=2
NODES ?=
SECURE ?=
N ?=
PORT_OFFSET ?=

# Number of power cuts, first seed and durability: make power-cuts CUTS=100 SEED=7
CUTS ?=
SEED ?=
DURABILITY ?=

# The variant of sim, tlc or power-cuts: make tlc MODE=small
MODE :=
# $(call modes,<names>) stops make unless MODE is empty or one of them.
modes = $(if $(filter-out $(1),$(MODE)),$(error MODE must be empty or one of: $(1)))
# $(call unused,<options>) stops make if one of them is set.
unused = $(foreach name,$(1),$(if $($(name)),$(error MODE=$(MODE) does not take $(name))))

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
BUILT := $(if $(BOOTSTRAP),walrus-kafka,$(or $(SYSTEMS),$(if $(HOSTS),walrus$(comma)walrus-kafka$(comma)kafka)))
chosen = $(if $(BUILT),$(findstring $(comma)$(1),$(comma)$(BUILT)),yes)
speaks_kafka = $(shell grep -ls '^protocol = "kafka"' $(patsubst %,drivers/systems/%/system.toml,$(subst $(comma), ,$(SYSTEMS))))
# The libraries for TLS and for S3 take minutes to compile, so a run gets them only if its parameters ask for them.
# TLS=1 or TIERED=1 adds them to any other.
PROFILE_FILE = $(firstword $(wildcard $(PROFILE) harness/profiles/$(PROFILE).toml) /dev/null)
WORKLOADS = $(or $(subst $(comma), ,$(WORKLOAD)),$(shell sed -n 's/^workload = "\(.*\)"/\1/p' $(PROFILE_FILE)))
WORKLOAD_FILES = $(wildcard $(filter %.toml,$(WORKLOADS)) $(WORKLOADS:%=harness/workloads/%.toml))
wanted = $(shell printf '%s\n' $(SET:%='%') | grep -Ehs '^ *$(1) *=[^\#]*true' - $(PROFILE_FILE) $(WORKLOAD_FILES))
runs = $(if $(BOOTSTRAP)$(HOSTS),,$(if $(call chosen,kafka)$(call chosen,walrus-kafka),$(if $(call wanted,$(1)),1)))
# The prebuilt librdkafka has TLS and SCRAM anyway.
TLS := $(or $(call runs,tls),$(if $(findstring @,$(BOOTSTRAP)),$(if $(filter source,$(LIBRDKAFKA)),1)))
TIERED := $(call runs,tiered)
UPSTREAM := $(if $(BUILT),$(call chosen,upstream),$(shell grep -ls '"upstream' $(PROFILE_FILE) $(WORKLOAD_FILES)))
FEATURES := $(strip $(if $(call chosen,kafka)$(call chosen,walrus-kafka)$(if $(SYSTEMS),$(speaks_kafka)),kafka) $(if $(call chosen,rocksdb),rocksdb) $(if $(TLS),tls) $(if $(UPSTREAM),upstream))

PACKAGED := $(TARGET)/$(HOST)/packaged
# The default build has no tiered storage. `cargo test` always has it, through the engine's dev-dependencies.
WITH_TIERING := --features walrus-engine/remote-storage
PLAIN  = CARGO_TARGET_DIR=$(TARGET) cargo
# The profile whose results are published uses link-time optimisation and targets this CPU. The other profiles favour
# a short first build.
QUOTED := $(filter reference,$(PROFILE))
TUNED  = RUSTFLAGS="-C target-cpu=native" CARGO_TARGET_DIR=$(NATIVE) cargo
HARNESS = $(if $(QUOTED),$(NATIVE)/packaged,$(TARGET)/measure)/harness
ENGINE_TESTS = $(PLAIN) test --workspace --exclude walrus-benches --exclude walrus-drivers --exclude walrus-harness --exclude walrus-ssh --exclude walrus-worker
# The slow tests mostly wait for timeouts, and each cluster has loopback addresses of its own.
SLOW_THREADS ?= 4
DRIVER_FEATURES = walrus-drivers/kafka,walrus-drivers/rocksdb,walrus-drivers/upstream$(if $(TLS),$(comma)walrus-harness/tls)
# With the packages of `make test`, it shares most dependencies with that build.
SIM = $(ENGINE_TESTS) -q --features walrus-engine/sim --test sim
# An optimised build pays off only for many seeds.
SIM_LONG = $(PLAIN) test -q -p walrus-engine --features sim --test sim --profile sim
SCENARIOS = $(PLAIN) test --release -p walrus-engine --test cluster --
CLUSTER = python3 scripts/cluster.py --walrus $(TARGET)/release/walrus $(if $(PORT_OFFSET),--port-offset $(PORT_OFFSET))
# The runner in tests/, with the variables that its suites use.
CHECK = TARGET=$(TARGET) PACKAGED=$(PACKAGED) PREVIOUS_RELEASE=$(PREVIOUS_RELEASE) ENGINE_TESTS='$(ENGINE_TESTS)' python3 -m tests
# The variables of the command line, quoted for the shell. They are not expanded, because a `$` may belong to a regex.
GIVEN = $(foreach name,$(.VARIABLES),$(if $(filter command,$(origin $(name))),'$(name)=$(subst ','\'',$(value $(name)))'))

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

manifest: ## Generate deploy/kubernetes.yaml from the Helm chart (needs Python and micromamba)
	@$(CHECK) SUITE=lint-helm UPDATE=1

clean: ## Remove build outputs and unpublished benchmark results
	$(PLAIN) clean
	find results -mindepth 1 -maxdepth 1 ! -name reference ! -name design ! -name method ! -name machines ! -name index.html -exec rm -rf {} +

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
test-slow: seaweedfs ## Run the slow and multi-node tests, the simulation and the small TLA+ models (needs Python, Java, micromamba)
	$(ENGINE_TESTS) --lib --test broker --test clients --test in_process -- --ignored --skip ::long:: --test-threads=$(SLOW_THREADS)
	$(ENGINE_TESTS) --test metadata --test cluster -- --test-threads=$(SLOW_THREADS)
	@if [ "$$(uname)" = Linux ]; then $(SIM); else echo "SKIPPED: the simulation needs Linux's /proc"; fi
	cd tla/tools && python3 -m unittest -q test_tlc
	python3 tla/tools/tlc.py small --skip-recorded --skip-if-missing

seaweedfs:
	@scripts/install-seaweedfs.sh

# The profile `dev` checks each crate once and optimises no C code. But if RocksDB is compiled from source, the
# benchmark's profile avoids compiling it a second time.
CLIPPY = $(PLAIN) clippy $(WITH_LIBRDKAFKA) --profile $(if $(ROCKSDB_LIB),dev,measure) --workspace --features walrus-faults/launcher
LINT_TOOLS = $(TARGET)/tools/lint
# `--all-targets` skips the programs with `test = false` and overrides `--test`, so they need calls of their own. These
# select the same packages and profile, and therefore check few dependencies again.
lint: $(ROCKSDB_LIB) $(LIBRDKAFKA_CONFIG) ## Check formatting, vocabulary, clocks in tests, new Python, licences and clippy (needs Python, cargo-deny)
	cargo fmt --all --check
	python3 scripts/check_words.py
	python3 -m scripts.check_clocks
	python3 -m scripts.check_python $(LINT_TOOLS)
	LINT_TOOLS=$(LINT_TOOLS) python3 -m unittest -q scripts.test_checks
	python3 -m tests.conformance.page --check
	@command -v cargo-deny > /dev/null || { echo "make lint needs cargo-deny. Run: cargo install --locked cargo-deny"; exit 1; }
	cargo deny check licenses bans sources
	@features=$$(cargo tree -e normal --format '{f}') && case $$features in *object-store* | *remote-storage*) \
	  echo "The default build must not have tiered storage."; exit 1;; esac
	$(CLIPPY) --all-targets -- -D warnings
	$(CLIPPY) --test metadata --test cluster -- -D warnings
	$(CLIPPY) --features walrus-engine/sim --lib --test sim -- -D warnings

check: ## Run a suite with real clients, faults or packages: SUITE=damage QUICK=1. Without SUITE, list the suites
	@$(CHECK) $(GIVEN)

# The test of a secured Walrus needs BINARIES=target/release, after `make build`.
# Separate calls for the drivers and the harness would build the dependencies twice, with different features.
test-benchmark: setup harness ## Test the benchmark's harness, and its drivers against Kafka and RocksDB (TLS=1 adds TLS)
	$(PLAIN) test $(WITH_LIBRDKAFKA) --profile measure -p walrus-drivers -p walrus-harness -p walrus-ssh -p walrus-worker --features $(DRIVER_FEATURES)

# These are unoptimised, and run the broker of `make test`, which any of its test programs brings up to date. They leave
# out the test programs that start Kafka, other systems or whole runs.
QUICK_BENCHMARK_TESTS := ceilings guarantees kafka_clients kafka_light ports rocksdb survival walrus walrus_embedded
test-drivers: setup $(ROCKSDB_LIB) $(LIBRDKAFKA_CONFIG) ## Run the quick part of test-benchmark, without an optimised build
	scripts/download.sh kafka
	$(ENGINE_TESTS) --no-run --test broken_ring
	$(PLAIN) test $(WITH_LIBRDKAFKA) -p walrus-drivers -p walrus-harness -p walrus-ssh -p walrus-worker --no-default-features \
	  --features walrus-harness/kafka,walrus-harness/rocksdb --lib --bins $(QUICK_BENCHMARK_TESTS:%=--test %)

##@ Find bugs: simulation, model checking and fault injection

# liveness: three, five and seven nodes, with a faulty minority, a slow majority or full links.
# bugs: injects each known bug in turn; the simulation must find it within 1,000 seeds.
# traces: the simulation records every step, and TLC checks that the specification allows it.
sim: ## Simulate a cluster: SEEDS=1000, SEED=42 TRACE=1, BUG=<name>, or MODE=liveness, bugs or traces
	$(call modes,liveness bugs traces)$(if $(MODE),$(call unused,SEED BUG TRACE))
ifeq ($(MODE),liveness)
	$(SIM_LONG) -- --liveness --seeds $(or $(SEEDS),200) --first $(or $(FIRST),0)
else ifeq ($(MODE),bugs)
	$(call unused,SEEDS FIRST)
	$(SIM_LONG) -- --bugs
else ifeq ($(MODE),traces)
	rm -rf $(TARGET)/steps && mkdir -p $(TARGET)/steps
	$(SIM_LONG) -- --seeds $(or $(SEEDS),20) --first $(or $(FIRST),0) --steps $(TARGET)/steps
	python3 tla/tools/tlc.py traces --steps $(TARGET)/steps
else
	$(SIM_LONG) -- $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),200) --first $(or $(FIRST),0)) $(if $(BUG),--bug $(BUG)) $(if $(TRACE),--trace)
endif

# tla/README.md describes the modes.
tlc: ## Model-check all TLA+ configurations, or MODE=small, deep or mutants
	$(call modes,small deep mutants)
	python3 tla/tools/tlc.py $(or $(MODE),run)

mutants: ## Test the tests with random bugs in the lines changed SINCE=<revision>, for MINUTES=20 (needs cargo-mutants)
	python3 scripts/mutants.py --since $(or $(SINCE),$(error since which revision? make mutants SINCE=main)) \
	  --work $(TARGET)/mutants $(if $(MINUTES),--minutes $(MINUTES)) $(if $(AGAIN),--again)

# Two stacked file systems ensure that only fsynced data survives a cut. See engine/crates/faults/src/machine.rs.
# reused: while expired files are overwritten. trickle: while 1,200 partitions share fsyncs.
# control: shows that the test detects a build that skips an fsync. That build loses data on purpose, so it gets its own
# directory and cannot be mistaken for the real broker.
power-cuts: needs-root ## Cut the power of clusters CUTS=20 times: SEED=1, DURABILITY=synced, or MODE=reused, trickle or control (needs root)
	$(call modes,reused trickle control)$(if $(MODE),$(call unused,DURABILITY))
ifeq ($(MODE),reused)
	CUTS=$(CUTS) SEED=$(SEED) $(SCENARIOS) --ignored --nocapture power_cuts::random_power_cuts_of_reused_files
else ifeq ($(MODE),trickle)
	CUTS=$(CUTS) SEED=$(SEED) $(SCENARIOS) --ignored --nocapture power_cuts::random_power_cuts_of_trickling
else ifeq ($(MODE),control)
	$(call unused,CUTS SEED)
	CARGO_TARGET_DIR=$(TARGET)/lying-flush cargo test -p walrus-engine --features lying-flush --test cluster -- --nocapture power_cuts::a_build_that_omits_one_fsync_loses_records
else
	CUTS=$(CUTS) SEED=$(SEED) DURABILITY=$(DURABILITY) $(SCENARIOS) --ignored --exact --nocapture power_cuts::random_power_cuts_violate_no_guarantee
endif

soak: needs-root seaweedfs ## Inject faults into a loaded cluster for MINUTES=20 (SEED=1, DURABILITY=synced; needs root)
	MINUTES=$(MINUTES) SEED=$(SEED) DURABILITY=$(DURABILITY) $(SCENARIOS) --ignored --exact --nocapture soak::random_faults_violate_no_guarantee

needs-root:
	@[ "$$(id -u)" = 0 ] || { echo 'This target creates loop devices or namespaces, which needs root. Run: sudo env "PATH=$$PATH" "HOME=$$HOME" make $(MAKECMDGOALS)'; exit 1; }

##@ Benchmark

bench-all: $(if $(BOOTSTRAP),probe) $(if $(HOSTS),check-hosts) setup harness ## Benchmark, verify and chart all systems in results/latest/index.html
	$(HARNESS) run --profile $(PROFILE) $(if $(BOOTSTRAP),,--yes) $(RUN_OPTIONS) $(if $(SYSTEMS),--systems $(SYSTEMS)) $(if $(CONTROL),--control $(CONTROL)) \
	  $(if $(BOOTSTRAP),--bootstrap '$(BOOTSTRAP)') $(if $(REPLICAS),--replicas $(REPLICAS)) $(if $(HOSTS),--hosts '$(HOSTS)')

# Rejects a wrong address or file before the long build.
probe: | setup
	@$(PLAIN) run -q --profile measure -p walrus-probe -- '$(REPLICAS)' '$(BOOTSTRAP)'

# The same for a host that cannot take part. The harness is built only afterwards, also with `make -j`.
check-hosts: | setup
	@$(PLAIN) run -q --profile measure -p walrus-ssh -- '$(HOSTS)' $(if $(call chosen,kafka),java)
harness: | $(if $(HOSTS),check-hosts)

# The baseline needs its own target directory: in a shared one, cargo treats two checkouts of a package as the same
# package and may leave the wrong binary behind.
bench-baseline: $(LIBRDKAFKA_CONFIG) ## Compare the broker with revision REV in interleaved rounds
	$(PLAIN) build --release $(WITH_TIERING)
	mkdir -p $(BASELINE) && git archive $(REV) | tar -x -C $(BASELINE)
	cd $(BASELINE) && CARGO_TARGET_DIR=$(BASELINE)/target cargo build --release --bin walrus $(WITH_TIERING)
	$(PLAIN) build $(WITH_LIBRDKAFKA) --profile measure -p walrus-harness --no-default-features --features kafka
	cp $(TARGET)/release/walrus $(TARGET)/measure/harness $(TARGET)/baseline/
	$(TARGET)/baseline/harness run --yes --baseline $(BASELINE)/target/release/walrus $(RUN_OPTIONS)

# The rollovers run on the same broker binary as bench-all.
MICRO_OUT = $(or $(OUT),$(if $(realpath results/latest),results/latest,results/micro))
bench-micro: harness ## Time a batch's validation, a write and a rollover, into micro.csv in OUT=results/latest
	MICRO_BROKER=$(dir $(HARNESS))walrus MICRO_OUT='$(abspath $(MICRO_OUT))' TMPDIR='$(abspath $(or $(BENCH_DIR),/var/tmp))' \
	  $(PLAIN) bench -p walrus-benches
	@[ ! -e '$(MICRO_OUT)/summary.csv' ] || $(HARNESS) report '$(MICRO_OUT)' > /dev/null

# Each measurement is a module of engine/tests/cluster/measurements, whose comment lists its options.
MEASUREMENTS := many_segments starved
measure: ## Measure a cluster: NAME=many_segments or starved
	$(SCENARIOS) --ignored --nocapture measurements::$(or $(filter $(MEASUREMENTS),$(NAME)),$(error which one? NAME is one of: $(MEASUREMENTS)))::

# Kafka's jars are downloaded during the build. If that fails, the harness reports Kafka as missing.
WITH_JARS = $(if $(call chosen,kafka),scripts/download.sh kafka $(if $(TIERED),tiered) & trap wait EXIT;)
# CI only checks that the benchmark would build: make harness HARNESS_BUILD=check
HARNESS_BUILD := build --profile measure
# The harness runs the broker binary that it finds in its own directory.
harness: $(if $(call chosen,rocksdb),$(ROCKSDB_LIB)) $(if $(filter kafka,$(FEATURES)),$(LIBRDKAFKA_CONFIG)) | setup
ifneq ($(QUOTED),)
	$(if $(BOOTSTRAP),,$(PLAIN) build --profile packaged --bin walrus $(WITH_TIERING))
	$(WITH_JARS) $(TUNED) build $(WITH_LIBRDKAFKA) --profile packaged -p walrus-harness --no-default-features --features "png $(FEATURES)"
	$(if $(BOOTSTRAP),,@cp $(TARGET)/packaged/walrus $(NATIVE)/packaged/walrus)
else
	$(WITH_JARS) $(PLAIN) $(HARNESS_BUILD) $(WITH_LIBRDKAFKA) $(if $(BOOTSTRAP),,-p walrus-engine --bin walrus) -p walrus-harness --bin harness --no-default-features $(if $(FEATURES),--features "$(patsubst %,walrus-harness/%,$(FEATURES))$(if $(TLS),$(if $(BOOTSTRAP),, walrus-engine/security))$(if $(TIERED), walrus-engine/remote-storage)")
endif

publish: harness ## Add RUN=results/latest to results/machines and regenerate results/index.html
	$(HARNESS) publish $(or $(RUN),results/latest)
