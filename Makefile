# Walrus. `make help` lists what there is.

# Build outputs. Set TARGET (or CARGO_TARGET_DIR) to keep them elsewhere, in a cache for instance.
TARGET ?= $(or $(CARGO_TARGET_DIR),$(CURDIR)/target)
# A space ends a name for make, and some recipes work in other directories.
ifneq ($(word 2,$(TARGET)),)
$(error make cannot build in "$(TARGET)", which has a space in its name. Type: make TARGET=/var/tmp/walrus-target $(MAKECMDGOALS))
endif
override TARGET := $(abspath $(TARGET))
# The harness is built for this CPU, in a folder of its own.
NATIVE := $(TARGET)/native-$(shell sh scripts/cpu-tag.sh)

# What to compare, how thoroughly, where: make bench-all SYSTEMS=walrus,kafka PROFILE=smoke BENCH_DIR=/mnt/data
SYSTEMS ?=
PROFILE ?= quick
BENCH_DIR ?=
OUT ?=
WORKLOAD ?=

# What to compare this revision's broker with: make bench-baseline REV=main~20
REV ?= 3861fd3
BASELINE = $(TARGET)/baseline/$(shell git rev-parse --short $(REV))

# A cluster on this machine: make cluster-bootstrap NODES=5, make cluster-kill N=2
NODES ?=
N ?=
PORT_OFFSET ?=

# How often the power is cut, and from which seed on: make power-cuts CUTS=100 SEED=7
CUTS ?=
SEED ?=
TIER ?=

# How long one bad day follows the other: make soak MINUTES=120 SEED=7
MINUTES ?=

# RocksDB comes ready-made, for Linux on x86_64, in the version that the binding in Cargo.lock is made for.
# Elsewhere, with ROCKSDB=source, and for figures to quote it is compiled for this CPU, which takes some twenty
# minutes on two cores.
HOST := $(shell rustc -vV 2> /dev/null | sed -n 's/^host: //p')
ROCKSDB ?= $(if $(filter reference full,$(PROFILE)),source,$(if $(filter x86_64-unknown-linux-gnu,$(HOST)),ready-made,source))
ROCKSDB_VERSION := $(shell sed -n '/^name = "librocksdb-sys"/{n;s/.*+\(.*\)"/\1/p;}' Cargo.lock)
ROCKSDB_HOME := $(TARGET)/rocksdb-$(ROCKSDB_VERSION)
ifneq ($(ROCKSDB),source)
ROCKSDB_LIB := $(ROCKSDB_HOME)/librocksdb.so
export ROCKSDB_LIB_DIR := $(ROCKSDB_HOME)

$(ROCKSDB_LIB): | setup
	scripts/rocksdb.sh $(ROCKSDB_VERSION) $@
endif

# Only what the chosen systems need is compiled.
comma := ,
chosen = $(if $(SYSTEMS),$(findstring $(comma)$(1),$(comma)$(SYSTEMS)),yes)
speaks_kafka = $(shell grep -ls '^protocol = "kafka"' $(patsubst %,drivers/systems/%/system.toml,$(subst $(comma), ,$(SYSTEMS))))
FEATURES := $(strip $(if $(call chosen,kafka)$(call chosen,walrus-kafka)$(if $(SYSTEMS),$(speaks_kafka)),kafka) $(if $(call chosen,rocksdb),rocksdb))

PLAIN  = CARGO_TARGET_DIR=$(TARGET) cargo
# Figures to quote come from programs that are optimised as a whole and for this CPU. An impatient newcomer waits for
# the compiler: for any other profile, harness and broker are built together, and each crate by itself.
QUOTED := $(filter reference full,$(PROFILE))
TUNED  = RUSTFLAGS="-C target-cpu=native" CARGO_TARGET_DIR=$(NATIVE) cargo
HARNESS = $(if $(QUOTED),$(NATIVE)/release,$(TARGET)/measure)/harness
SIM = $(PLAIN) test -q -p walrus-engine --features sim --test sim
# Optimised, for many seeds: `make test` has few, and would wait longer for the compiler.
SIM_LONG = $(SIM) --profile sim
CLUSTER = python3 scripts/cluster.py --walrus $(TARGET)/release/walrus $(if $(PORT_OFFSET),--port-offset $(PORT_OFFSET))

.DEFAULT_GOAL := help
.PHONY: help setup build test test-sim sim sim-bugs test-tla test-drivers test-harness test-kafka-clients bench-all bench-baseline bench-rocksdb bench-tune bench-micro harness publish \
  cluster-bootstrap cluster-status cluster-kill cluster-restart cluster-down cluster-test cluster-idle power-cuts power-cuts-control soak needs-root raft-entries rollover-pause lint clean trace-check tlc tlc-small tlc-deep tlc-mutants

help: ## this list
	@awk 'BEGIN {FS = ":.*## "} /^[a-z-]+:.*## / {printf "  make %-17s %s\n", $$1, $$2}' Makefile

setup: ## install what the benchmark needs beside Rust (or print the command to type)
	@SYSTEMS=$(or $(SYSTEMS),all) ROCKSDB=$(ROCKSDB) scripts/setup.sh

build: ## the server and its command line client, in target/release (needs only Rust)
	$(PLAIN) build --release

# The specification is checked where Python and Java are.
test: ## all tests of the engine and of the clients in docs/clients (needs only Rust); the specification, where Java is
	$(PLAIN) test
	@$(MAKE) --no-print-directory test-sim
	@if python3 -c 'import tomllib' 2> /dev/null; then $(MAKE) --no-print-directory test-tla; \
	else echo "SKIPPED: the TLA+ specifications are not checked: there is no Python 3.11 here"; fi

# The simulation has the files' names from /proc.
test-sim:
	@if [ "$$(uname)" = Linux ]; then $(SIM); else echo "SKIPPED: the simulation needs Linux"; fi

sim: ## simulate three nodes, one run a seed: SEEDS=1000, or one: SEED=42 TRACE=1, or BUG=lease-from-reply
	$(SIM_LONG) -- $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),200) --first $(or $(FIRST),0)) $(if $(BUG),--bug $(BUG)) $(if $(TRACE),--trace)

sim-bugs: ## switch on one bug after the other: the simulation must find each within 1,000 seeds
	$(SIM_LONG) -- --bugs

test-tla:
	cd scripts && python3 -m unittest -q test_tlc
	python3 scripts/tlc.py small --skip-if-missing

test-drivers: setup harness ## tests of the drivers, with a real Kafka and a real RocksDB
	$(PLAIN) test --profile measure -p walrus-drivers --features kafka,rocksdb

test-harness: setup harness ## tests of the harness, with a small cluster
	$(PLAIN) test --profile measure -p walrus-harness

# librdkafka with its Python binding, against real processes that are killed; then the suites of other people.
KAFKA_CLIENTS := $(TARGET)/kafka-suites
test-kafka-clients: build ## Kafka's clients while leaders are killed, and the test suites of two of them (needs Go, Python, a C++ compiler)
	python3 -m venv $(KAFKA_CLIENTS)/python
	$(KAFKA_CLIENTS)/python/bin/pip install -q confluent-kafka==2.12.1
	for scenario in producer plain-producer group; do \
	  $(KAFKA_CLIENTS)/python/bin/python scripts/kafka_failover.py $$scenario --walrus $(TARGET)/release/walrus || exit 1; done
	python3 scripts/kafka_suites.py --walrus $(TARGET)/release/walrus --work $(KAFKA_CLIENTS)

cluster-bootstrap: build ## start NODES=3 local nodes as one cluster (clients 9091.., data in .cluster/)
	$(CLUSTER) bootstrap $(if $(NODES),--nodes $(NODES))

cluster-status: ## its nodes, leases, leaders and segments
	@$(CLUSTER) status

cluster-kill: ## kill node N=2 as a crash would
	@$(CLUSTER) kill $(or $(N),$(error which node? make cluster-kill N=2))

cluster-restart: ## start node N=2 again, with its data
	@$(CLUSTER) restart $(or $(N),$(error which node? make cluster-restart N=2))

cluster-down: ## end all nodes; the data stay
	@$(CLUSTER) down

cluster-test: build ## every scenario with real clusters, the long ones too (partitions need root)
	$(PLAIN) test --release -p walrus-engine --test cluster -- --include-ignored --nocapture --test-threads=1
	$(PLAIN) test --release -p walrus-engine --test replication -- --ignored --nocapture

# Two file systems, one on the other, so that only a flush reaches the medium: faults/src/machine.rs has the drawing.
power-cuts: needs-root build ## real clusters lose their power, CUTS=20 times, seeds from SEED=1 on (TIER=synced: not the other one)
	CUTS=$(CUTS) SEED=$(SEED) TIER=$(TIER) $(PLAIN) test --release -p walrus-engine --test cluster -- --ignored --exact --nocapture power_cuts::again_and_again

# A broker that lies must never lie where others look for one, so it has a folder of its own.
power-cuts-control: needs-root ## the proof that power cuts would notice: a build that leaves out one flush must lose records
	CARGO_TARGET_DIR=$(TARGET)/lying-flush cargo test -p walrus-engine --features lying-flush --test cluster -- --exact --nocapture power_cuts::a_build_that_leaves_out_one_flush_loses_records

soak: needs-root build ## real clusters under load, a fault every few seconds, for MINUTES=20, drawn from SEED=1 (TIER=synced: not the other one)
	MINUTES=$(MINUTES) SEED=$(SEED) TIER=$(TIER) $(PLAIN) test --release -p walrus-engine --test cluster -- --ignored --exact --nocapture soak::one_bad_day_after_the_other

needs-root:
	@[ "$$(id -u)" = 0 ] || { echo 'Disks and networks are made for this, which needs root. Type: sudo env "PATH=$$PATH" "HOME=$$HOME" make $(MAKECMDGOALS)'; exit 1; }

cluster-idle: build ## what nodes cost that have nothing to do but 1,000 topics: CPU and memory
	$(PLAIN) test --release -p walrus-engine --test cluster -- --ignored --nocapture a_thousand_idle_topics

raft-entries: build ## how many Raft entries a million records cost
	$(PLAIN) test --release -p walrus-engine --test cluster -- --ignored --nocapture a_million_records

rollover-pause: build ## how long writers wait when a segment is full and the next node takes over
	$(PLAIN) test --release -p walrus-engine --test cluster -- --ignored --nocapture the_pause_of_a_rollover

bench-all: setup harness ## measure, verify and chart everything: results/latest/index.html (ROCKSDB=source compiles RocksDB)
	$(HARNESS) run --profile $(PROFILE) --yes $(if $(WORKLOAD),--workload $(WORKLOAD)) $(if $(SYSTEMS),--systems $(SYSTEMS)) $(if $(BENCH_DIR),--bench-dir $(BENCH_DIR)) $(if $(OUT),--out $(OUT))

# Both brokers are made by `cargo build --release`, each from its own revision. The older one has build outputs of
# its own: in the same ones, cargo takes two checkouts of one package for the same and may leave the wrong program.
bench-baseline: build ## is the broker slower than at REV=3861fd3? nine pairs of each row, in turn
	mkdir -p $(BASELINE) && git archive $(REV) | tar -x -C $(BASELINE)
	cd $(BASELINE) && CARGO_TARGET_DIR=$(BASELINE)/target cargo build --release --bin walrus
	$(PLAIN) build --profile measure -p walrus-harness --no-default-features
	cp $(TARGET)/release/walrus $(TARGET)/measure/harness $(TARGET)/baseline/
	$(TARGET)/baseline/harness run --yes --baseline $(BASELINE)/target/release/walrus $(if $(OUT),--out $(OUT))

bench-rocksdb: ## is the ready-made RocksDB as fast as one that is compiled here? seven pairs, after half an hour of compiling
	$(MAKE) harness PROFILE=quick ROCKSDB=ready-made
	env -u ROCKSDB_LIB_DIR $(MAKE) harness PROFILE=reference ROCKSDB=source
	python3 scripts/rocksdb_pairs.py $(TARGET)/measure/harness $(NATIVE)/release/harness

bench-tune: setup harness ## search the best settings of every system on this machine
	$(HARNESS) tune --yes $(if $(SYSTEMS),--systems $(SYSTEMS)) $(if $(BENCH_DIR),--bench-dir $(BENCH_DIR))

# The broker that is measured lies beside the harness.
harness: $(if $(call chosen,rocksdb),$(ROCKSDB_LIB)) | setup
ifneq ($(QUOTED),)
	$(PLAIN) build --release --bin walrus
	$(TUNED) build --release -p walrus-harness --no-default-features --features "png $(FEATURES)"
	@cp $(TARGET)/release/walrus $(NATIVE)/release/walrus
else
	$(PLAIN) build --profile measure -p walrus-engine --bin walrus -p walrus-harness --bin harness --no-default-features $(if $(FEATURES),--features "$(patsubst %,walrus-harness/%,$(FEATURES))")
endif

publish: harness ## save RUN=results/latest as one file that anyone may add, and draw results/index.html: all machines
	$(HARNESS) publish $(or $(RUN),results/latest)

bench-micro: ## micro-benchmarks of the engine's parts
	$(PLAIN) bench -p walrus-engine

lint: $(ROCKSDB_LIB) ## formatting and clippy, warnings are errors
	cargo fmt --all --check
	$(PLAIN) clippy --profile measure --workspace --all-targets -- -D warnings
	$(PLAIN) clippy -p walrus-engine --features sim --lib --test sim -- -D warnings

tlc: ## check the TLA+ specification, all configurations
	python3 scripts/tlc.py run

tlc-small: ## the small configurations, within a minute
	python3 scripts/tlc.py small

tlc-deep: ## larger bounds, by simulation
	python3 scripts/tlc.py deep

tlc-mutants: ## weaken the specification line by line: each must be noticed
	python3 scripts/tlc.py mutants

# Every step that the simulation takes is written down, and TLC looks whether the specification allows it.
trace-check: ## is what the code does allowed by the specification? SEEDS=20 runs of the simulation, seeds from FIRST=0 on
	rm -rf $(TARGET)/steps && mkdir -p $(TARGET)/steps
	$(SIM_LONG) -- --seeds $(or $(SEEDS),20) --first $(or $(FIRST),0) --steps $(TARGET)/steps
	python3 scripts/tlc.py traces --steps $(TARGET)/steps

clean: ## remove build outputs and your own results (those that are published stay)
	$(PLAIN) clean
	find results -mindepth 1 -maxdepth 1 ! -name reference ! -name machines ! -name README.md ! -name index.html -exec rm -rf {} +
