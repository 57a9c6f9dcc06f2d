# make dev      a first look: builds rsc, runs a coordinator with a demo stream and three consumers
# make test     the tests, and what they need; RSC_TEST_REDIS_SERVERS=PATH:PATH… names redis-servers of other versions, on which the
#               client library is tested too
# make lint     clippy and the documentation, where each warning is an error
# make verify   what CI runs: format, lints, documentation, alerts and board (promtool), tests; changes no file of the tree
# make simulate a long run of the simulation, SEEDS=FROM..TO, WORLD=group or stream
# make chaos    kills, pauses and failovers of real processes: CHAOS_KILLS, CHAOS_FAILOVERS, CHAOS_SECONDS, CHAOS_SEED
# make records  counts RECORDS records through kills of consumers and coordinators and changes of the shard count
# make fuzz     libFuzzer on records and requests, FUZZ inputs for each of the three tests
# make bench    what a heartbeat costs, beside the wire alone and a coordinator without our ideas: about ten minutes
# make container-test   builds deploy/Dockerfile and lives with the image: podman, as root; some GB and minutes at first
# make kubernetes-test  holds deploy/kubernetes against the schemas of Kubernetes: kubectl and PyPI
# make fix      formats, and applies what clippy can mend by itself

SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := dev
.PHONY: dev test test-needs verify check lint fix simulate chaos records fuzz bench container-test kubernetes-test

CARGO ?= cargo
# Arguments of `rsc dev`, e.g. make dev ARGS='--listen 127.0.0.1:9000'
ARGS ?=

dev:
	@$(CARGO) build --locked --bin rsc
	@exec $(CARGO) run --locked --quiet --bin rsc -- dev $(ARGS)

# The runner's summary is the last thing on the screen.
test: test-needs
	$(CARGO) test --locked --workspace --doc --quiet
	@if $(CARGO) nextest --version >/dev/null 2>&1; then \
	  set -x; $(CARGO) nextest run --locked --workspace --no-fail-fast; \
	else \
	  set -x; $(CARGO) test --locked --workspace --no-fail-fast --lib --bins --tests; \
	fi

test-needs:
	@scripts/need-test-tools

# Built once and thrown away: what makes the next build quick makes this one slow.
verify: export CARGO_INCREMENTAL = 0
verify:
	@scripts/unchanged-tree $(MAKE) --no-print-directory check

# With cargo-nextest the lints run beside the tests: what they have to say comes at the end.
check:
	$(CARGO) fmt --all -- --check
	$(MAKE) --no-print-directory test-needs
	scripts/check-rules
	@if $(CARGO) nextest --version >/dev/null 2>&1; then \
	  set -x; scripts/tests-and-lints; \
	else \
	  set -x; $(MAKE) --no-print-directory lint && $(MAKE) --no-print-directory test; \
	fi

lint:
	$(CARGO) clippy --locked --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked --workspace --no-deps

fix:
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all

# Seeds of a long run of the simulation, FROM..TO; it goes on where it was interrupted.
SEEDS ?= 0..10000
WORLD ?= group
PROGRESS = target/simulation-$(if $(filter-out group,$(WORLD)),$(WORLD)-)$(SEEDS).json
simulate:
	$(CARGO) run --locked --release -p rsc-simulation -- run --world $(WORLD) --seeds $(SEEDS) --resume $(PROGRESS)

# Two coordinators, a master with replicas and sentinels, ten clients, and somebody who kills at random. Writes target/chaos-report.md.
# At least CHAOS_KILLS processes killed (100) and CHAOS_FAILOVERS failovers (50), in at most CHAOS_SECONDS (2400).
chaos: test-needs
	$(CARGO) test --locked --test chaos -- --ignored --nocapture long_run

# Writes target/records-report.md. TEST_SEED makes the same choices again.
RECORDS ?= 10000000
records: test-needs
	RECORDS=$(RECORDS) $(CARGO) test --locked --release --test client -- --ignored --nocapture delivery::crashes::long_run

# libFuzzer chooses FUZZ inputs for each of the fuzz tests by the branches they reach; corpus and failures in target/fuzz.
FUZZ ?= 3400000
fuzz:
	scripts/fuzz $(FUZZ)

# Release builds, loopback only; writes target/bench/report.md and report.json. What the figures mean: docs/performance.md.
BENCH_SECONDS ?= 5
bench: test-needs
	$(CARGO) build --locked --release -p redis-stream-coordinator -p rsc-bench
	target/release/rsc-bench run --seconds $(BENCH_SECONDS)
	target/release/rsc-bench growth
	target/release/rsc-bench idle

# PROFILE=release builds what is shipped; BUILD_IMAGE and REDIS_IMAGE name images of a registry.
container-test:
	scripts/container-test

kubernetes-test:
	scripts/check-kubernetes
