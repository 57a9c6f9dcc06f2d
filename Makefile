SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := dev
.PHONY: help dev example test test-client verify static-checks long-tests lint fix docs redis properties simulate chaos \
  delivery upgrade-test failover parking soak fuzz bench bench-relay compare container-test kubernetes-test release-test \
  clean-machine-test check-macos site verify-step

CARGO ?= cargo

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "%-19s %s\n", $$1, $$2 }' Makefile

dev: ## Run the demo; pass flags with ARGS='--listen 127.0.0.1:9000'
	@scripts/install-tools dev
	@# Naming one small test selects the features of `make test`, which can then reuse this build.
	@$(CARGO) build --locked --workspace --bin rsc --test routing_vectors
	@exec "$${CARGO_TARGET_DIR:-target}/debug/rsc" dev $(ARGS)

EXAMPLE ?= python
example: ## Run a service with a database and an outbox (EXAMPLE=python|django|node|java|go|rust)
	@scripts/install-tools example-$(EXAMPLE)
	@exec scripts/examples run $(EXAMPLE) $(ARGS)

test: redis ## Run the quick unit tests and the priority scenarios
	scripts/test fast

test-client: redis ## Run the quick tests of the Rust client and its core, and its conformance suite
	scripts/test client

# Incremental compilation only slows down a one-off build.
verify verify-step: export CARGO_INCREMENTAL = 0
verify: ## Run the checks and all but the long tests, as CI does
	@scripts/unchanged-tree scripts/verify

verify-step: ## Run one step of verify, as a job on GitHub does (STEP, from scripts/verify --list)
	@scripts/unchanged-tree scripts/verify '$(STEP)'

static-checks: ## Install the tools, and run the checks that need no build
	scripts/install-tools all
	$(CARGO) fmt --all -- --check
	scripts/check-lua-and-js
	scripts/options/check.py
	scripts/check-rules
	scripts/check-chart
	scripts/check-dependencies
	scripts/check-shell-and-workflows
	scripts/build-site --if-available

long-tests: ## Run the long tests, and the store and client tests on every server; needs micromamba
	scripts/install-tools all
	scripts/test long
	scripts/python crashes
	scripts/examples test -m long

# Selecting the same packages lets rustdoc reuse the dependencies that `cargo check` has built.
PRODUCT = --workspace --exclude rsc-simulation --exclude rsc-testkit --exclude rsc-bench
lint: ## Run clippy and rustdoc with warnings as errors
	$(CARGO) clippy --locked --workspace --all-targets --features rsc-python/extension -- -D warnings
	@# Unlike the test builds, this gets no features from dev-dependencies or the test tools.
	$(CARGO) check --locked $(PRODUCT)
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked $(PRODUCT) --no-deps

fix: ## Apply clippy fixes and format the code
	$(CARGO) clippy --workspace --all-targets --features rsc-python/extension --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all

docs: ## Regenerate the CLI, metrics and error references, and the coordinator's OpenAPI document
	UPDATE_DOCS=1 $(CARGO) test --locked --workspace --lib --bins page_is_

site: ## Build the documentation site in target/site, and check its links; needs mdBook or micromamba
	scripts/build-site

redis:
	@scripts/install-tools redis

CASES ?= 20000
properties: ## Run the property tests on new random cases (CASES, PROPTEST_RNG_SEED)
	PROPTEST_CASES=$(CASES) $(CARGO) test --locked --workspace --lib --test rules -- ::properties::

SEEDS ?= 0..10000
WORLD ?= group
PROGRESS = target/simulation-$(if $(filter-out group,$(WORLD)),$(WORLD)-)$(SEEDS).json
simulate: ## Run or resume a long simulation (SEEDS=FROM..TO, WORLD=group|stream)
	$(CARGO) run --locked --release -p rsc-simulation -- \
	  run --world $(WORLD) --seeds $(SEEDS) --resume $(PROGRESS)

chaos: redis ## Kill and pause real processes (CHAOS_KILLS, CHAOS_FAILOVERS, CHAOS_SECONDS, CHAOS_SEED)
	$(CARGO) test --locked --test chaos -- --ignored --nocapture long_run

MESSAGES ?= 10000000
ROUNDS ?= 10
delivery: redis ## Account for every message through crashes and random operations (MESSAGES, ROUNDS, TEST_SEED)
	scripts/java build
	scripts/go build
	MESSAGES=$(MESSAGES) ROUNDS=$(ROUNDS) $(CARGO) test --locked --release --test system -- \
	  --ignored --nocapture --test-threads 1 delivery::crashes::long_run delivery::operations::long_run

PREVIOUS_RELEASE ?= 81d41ea4
upgrade-test: redis ## Upgrade the previous release under faults, and roll it back; needs the Git history (TEST_SEED)
	previous=$$(BENCH_PROFILE=release scripts/build-clients $(PREVIOUS_RELEASE)); \
	  RSC_TEST_PREVIOUS_BINARY=$$previous/rsc $(CARGO) test --locked --workspace --test system -- \
	  --ignored --nocapture --test-threads 1 with_previous_release::

failover: redis ## Account for every message through failovers on Redis 8.8 and Valkey; needs micromamba
	scripts/test failover

parking: redis ## Simulate the scheduler on many more schedules, and park a million messages
	$(CARGO) test --locked --release --workspace --lib -- --include-ignored --show-output schedule::simulation
	$(CARGO) test --locked --release --workspace --test client -- --ignored consumer::parking

SOAK_MINUTES ?= 25
soak: redis ## Run the production setup through deploys, faults and failovers (SOAK_MINUTES)
	SOAK_MINUTES=$(SOAK_MINUTES) scripts/python soak

FUZZ ?= 3400000
fuzz: ## Fuzz metadata and HTTP requests with libFuzzer (FUZZ inputs per test)
	scripts/fuzz $(FUZZ)

bench: redis ## Measure message throughput and heartbeat cost (BENCH_SECONDS, BENCH_PROFILE, BASELINE=COMMIT)
	scripts/bench

bench-relay: ## Measure rsc relay beside that of 0.11.0; needs the Git history (BENCH_PROFILE)
	scripts/install-tools all
	scripts/bench-relay

compare: ## Run one application on rsc, Kafka, NATS, groupmq and FastStream (BENCH_PROFILE, BUILD, ARGS='--language java')
	scripts/install-tools bench
	scripts/compare $(ARGS)

container-test: ## Build and test the container image; needs podman and root
	scripts/container-test

kubernetes-test: ## Test the Helm chart under traffic in a cluster (KUBE_CONTEXT, RSC_IMAGE)
	tests/kubernetes/run.py

release-test: ## Install and test the output of scripts/release, without Rust
	@scripts/install-tools example-java
	scripts/release-test

clean-machine-test: ## Follow the README and CI's setup in a minimal Debian; needs debootstrap and root
	scripts/clean-machine-test

check-macos: ## Run clippy for macOS from Linux; needs micromamba
	scripts/check-macos
