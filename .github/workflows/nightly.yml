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
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@v5.0.0
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2.0.5
        with:
          micromamba-version: 2.9.0-0
          init-shell: none
      - run: scripts/check-dependencies advisories

  long-tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.95.0-bookworm
      # Reaps the servers that the tests kill.
      options: --init
    steps:
      - uses: actions/checkout@v5.0.0
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2.0.5
        with:
          micromamba-version: 2.9.0-0
          init-shell: none
      - run: make long-tests

  simulation:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container: rust:1.95.0-bookworm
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

  chaos:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.95.0-bookworm
      # Reaps the servers that the tests kill.
      options: --init
    steps:
      - uses: actions/checkout@v5.0.0
        with:
          persist-credentials: false
      - run: make chaos
