# A tag attaches the artifacts to a draft release, and pushes the image and the chart to the
# repository's registry. A manual run only keeps the artifacts with the run.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  packages:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      RUSTUP_TOOLCHAIN: "1.100.1"
    steps:
      - uses: actions/checkout@v5.0.0
        with:
          persist-credentials: false
      - if: github.ref_type == 'tag'
        run: scripts/check-release-tag "$GITHUB_REF_NAME"
      - uses: actions/setup-python@v6.0.0
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6.0.0
        with:
          node-version: "26"
      - uses: actions/setup-java@v5.0.0
        with:
          distribution: temurin
          java-version: "25"
      - uses: actions/setup-go@v6.0.0
        with:
          go-version: "1.27"
          cache: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - if: runner.os == 'Linux'
        run: sudo env "PATH=$PATH" scripts/install-tools example-java
      - if: runner.os == 'macOS'
        run: |
          brew install redis postgresql@17
          echo "$(brew --prefix postgresql@17)/bin" >>"$GITHUB_PATH"
      - run: scripts/release
      - run: make release-test
      - run: tar -czf "maven-$RUNNER_OS-$RUNNER_ARCH.tar.gz" maven && rm -r maven
        working-directory: target/release-archives
      # The main Node package is the same for all platforms, so only one job uploads it.
      - if: matrix.runner != 'ubuntu-24.04'
        run: find target/release-archives -regex '.*/redis-stream-coordinator-[0-9].*\.tgz.*' -delete
      - uses: actions/upload-artifact@v6.0.0
        with:
          name: packages-${{ matrix.runner }}
          path: target/release-archives
          if-no-files-found: error

  image:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5.0.0
        with:
          persist-credentials: false
      - run: scripts/release-image
      - uses: actions/upload-artifact@v6.0.0
        with:
          name: image-${{ matrix.runner }}
          path: target/release-image
          if-no-files-found: error

  # CI runs third parties' actions. If it were called from here, they could replace this run's artifacts.
  ci:
    if: github.event_name == 'push'
    # Waiting for the builds gives CI time to finish, if the tag was pushed together with its commit.
    needs: [packages, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      actions: read
    steps:
      - name: Check that CI has passed for this commit
        run: |
          passed=$(gh run list --workflow ci.yml --event push --commit "$GITHUB_SHA" --status success \
            --json databaseId --jq length)
          if [ "$passed" = 0 ]; then
            echo "::error::CI has not passed for $GITHUB_SHA on main. Once it has, rerun the failed jobs."
            exit 1
          fi
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}

  draft:
    if: github.event_name == 'push'
    needs: [ci, packages, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7.0.0
        with:
          path: dist
          merge-multiple: true
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." dist/*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}

  push:
    if: github.event_name == 'push'
    needs: [ci, packages, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v5.0.0
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7.0.0
        with:
          pattern: image-*
          path: target/release-image
          merge-multiple: true
      # The runner's image has Helm, which falls back to Docker's credentials.
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
        env:
          TOKEN: ${{ github.token }}
      - run: scripts/release-push "ghcr.io/${GITHUB_REPOSITORY,,}"
