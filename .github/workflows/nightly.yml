name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v5.0.0
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3.2.1
        with:
          micromamba-version: 2.9.0-0
          init-shell: none
      - run: scripts/check-dependencies advisories

  long-tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        target:
          - long-tests
          - properties
          - chaos
          - chaos CHAOS_WAIT_REPLICAS=0
          - delivery
          - failover
          - parking
          - soak
          - fuzz
          - bench
          - compare
          - check-macos
    container:
      image: rust:1.100.1-bookworm
      # Reaps the servers that the tests kill.
      options: --init
    steps:
      - uses: actions/checkout@v5.0.0
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3.2.1
        with:
          micromamba-version: 2.9.0-0
          init-shell: none
      - uses: actions/setup-go@v6.0.0
        with:
          go-version: "1.27"
          cache: false
      - run: scripts/install-tools all
      - run: make ${{ matrix.target }}

  upgrade:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.100.1-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v5.0.0
        with:
          persist-credentials: false
          # The previous release is built from its commit.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v3.2.1
        with:
          micromamba-version: 2.9.0-0
          init-shell: none
      - run: scripts/install-tools all
      - name: Let Git read a checkout that the runner's user owns
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make upgrade-test
      - run: make bench-relay BENCH_PROFILE=release

  simulation:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container: rust:1.100.1-bookworm
    strategy:
      fail-fast: false
      matrix:
        world: [group, stream]
    env:
      WORLD: ${{ matrix.world }}
    steps:
      - uses: actions/checkout@v5.0.0
        with:
          persist-credentials: false
      - name: Simulate 10,000 seeds that no earlier run has tried
        run: make simulate SEEDS="${GITHUB_RUN_NUMBER}0000..$((GITHUB_RUN_NUMBER + 1))0000"

  # These need root on a whole machine, for mounts and containers.
  installation:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        target: [container-test, clean-machine-test]
    env:
      RUSTUP_TOOLCHAIN: 1.100.1
    steps:
      - uses: actions/checkout@v5.0.0
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3.2.1
        with:
          micromamba-version: 2.9.0-0
          init-shell: none
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Install debootstrap and podman
        run: |
          sudo apt-get update
          sudo apt-get install --yes debootstrap debian-archive-keyring podman netavark aardvark-dns
      - run: sudo --preserve-env env "PATH=$PATH" make ${{ matrix.target }}

  kubernetes:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      RSC_IMAGE: redis-stream-coordinator:nightly
      REDIS_IMAGE: docker.io/library/redis:8.8.0
      NODE_IMAGE: docker.io/library/node:26.15.1-slim
    steps:
      - uses: actions/checkout@v5.0.0
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3.2.1
        with:
          micromamba-version: 2.9.0-0
          init-shell: none
      - uses: actions/setup-python@v6.0.0
        with:
          python-version: "3.15"
      - name: Install kind, kubectl and Helm
        run: |
          {
            dirname "$(scripts/install-conda-package kubernetes-kind=0.31.0 kind)"
            dirname "$(scripts/install-conda-package kubernetes-client=1.34.3 kubectl)"
            dirname "$(scripts/install-conda-package kubernetes-helm=4.2.0 helm)"
          } >>"$GITHUB_PATH"
      - name: Build the image, and copy rsc out of it
        run: |
          docker build --file deploy/Dockerfile --tag "$RSC_IMAGE" .
          docker cp "$(docker create "$RSC_IMAGE"):/usr/local/bin/rsc" "$RUNNER_TEMP/rsc"
      - name: Start a cluster
        run: |
          kind create cluster --name rsc --wait 5m
          kind load docker-image --name rsc "$RSC_IMAGE"
      - run: make kubernetes-test KUBE_CONTEXT=kind-rsc RSC_BINARY="$RUNNER_TEMP/rsc"
