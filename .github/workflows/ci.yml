name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  list-steps:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v5.0.0
        with:
          persist-credentials: false
      - id: list
        # Naming the shell turns on pipefail.
        shell: bash
        run: |
          steps=$(scripts/verify --list | jq --raw-input --null-input --compact-output '[inputs]')
          echo "steps=$steps" >>"$GITHUB_OUTPUT"

  verify:
    needs: list-steps
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list-steps.outputs.steps) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # As root on Debian, each step installs the tools that it needs, including PostgreSQL.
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
      - name: Trust the checkout, which belongs to another user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - uses: Swatinem/rust-cache@v2.9.2
        with:
          key: ${{ matrix.step }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - name: Cache the packages from conda-forge, PyPI, npm, Maven Central and the Go proxy
        uses: actions/cache@v5.0.5
        with:
          # Maven ignores HOME, which GitHub changes in a container.
          path: |
            ~/.cache/rsc-test-servers
            ~/.cache/pip
            ~/.npm
            ~/go/pkg/mod
            ~/.cache/go-build
            /root/.m2/repository
          # The scripts pin the versions of the packages from conda-forge.
          key: >-
            packages-${{ matrix.step }}-${{ hashFiles('scripts/*', 'python/requirements-dev.txt',
            '**/package-lock.json', '**/pom.xml', '**/go.sum') }}
          restore-keys: packages-${{ matrix.step }}-
      - run: make verify-step STEP=${{ matrix.step }}

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    env:
      RUSTUP_TOOLCHAIN: "1.100.1"
    steps:
      - uses: actions/checkout@v5.0.0
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy
      - uses: Swatinem/rust-cache@v2.9.2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - uses: actions/setup-python@v6.0.0
        with:
          python-version: "3.15"
      - run: brew install redis
      - run: make test lint
