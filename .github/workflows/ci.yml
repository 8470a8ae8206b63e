name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: ${{ matrix.steps }}
    strategy:
      fail-fast: false
      matrix:
        # Arguments of make. Together they are `make test-all`.
        steps:
          - test newest breaking NEWEST=1
          - types compiled
          - models
          - network alone
          - java
          - slow
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    # The tests of network faults and pods need root, namespaces and Debian's packages.
    container:
      image: python:3.14-bookworm
      options: --privileged
    steps:
      - uses: actions/checkout@v5
        with:
          # The test of upgrades runs an earlier commit.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      - name: Install Maven, because Debian's is too old
        run: |
          curl --fail --silent --show-error "https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/$VERSION/apache-maven-$VERSION-bin.tar.gz" | tar -xz -C /opt
          echo "/opt/apache-maven-$VERSION/bin" >> "$GITHUB_PATH"
        env:
          VERSION: 3.10.3
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run ${{ matrix.steps }}
