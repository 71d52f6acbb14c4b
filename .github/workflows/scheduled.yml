# The checks whose results can change without a commit, and those that are too long for each change.
name: Scheduled

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  weekly:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.95.0-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - run: make advisories
      - name: Simulate with new seeds
        if: ${{ !cancelled() }}
        run: |
          first=$(date +%s)
          echo "To reproduce this run: make test-sim SIM_FIRST=$first SIM_SEEDS=5000"
          make test-sim SIM_FIRST="$first" SIM_SEEDS=5000

  long:
    strategy:
      fail-fast: false
      matrix:
        # The default sizes are larger than those of `make evidence`, or the same.
        target:
          - fuzz
          - prove-balancers
          - prove-cluster
          - prove-conformance
          - prove-counter
          - prove-failover
          - prove-frameworks
          - prove-greed
          - prove-groups
          - prove-haproxy
          - prove-jobs
          - prove-kubernetes
          - prove-maintenance
          - prove-memory
          - prove-migration
          - prove-page
          - prove-parity
          - prove-regions
          - prove-replace
          - prove-restarts
          - prove-rolling
          - prove-run
          - prove-sentinel
          - prove-services
          - prove-steady
          - prove-sweep
          - prove-tokens
          - prove-upgrade
          - soak
          - test-connect
          - test-matrix
          - test-page
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.95.0-bookworm
      options: --init
    env:
      REQUIRE_TOOLCHAINS: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          # prove-kubernetes and prove-upgrade start from earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - run: make ${{ matrix.target }}
      - name: Keep the input that a fuzzer found
        if: failure() && matrix.target == 'fuzz'
        uses: actions/upload-artifact@v6
        with:
          name: fuzz-inputs
          path: target/fuzz/*-*
