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
    timeout-minutes: 90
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
          echo "To reproduce this run: make test-sim SIM_FIRST=$first"
          make test-sim SIM_FIRST="$first"

  long:
    strategy:
      fail-fast: false
      matrix:
        target:
          - fuzz
          - prove-balancers
          - prove-frameworks
          - prove-kubernetes
          - prove-memory
          - prove-regions
          - prove-sentinel
          - test-connect
          - test-matrix
          - test-page
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.95.0-bookworm
      options: --init
    env:
      REQUIRE_TOOLCHAINS: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          # prove-kubernetes upgrades from an earlier release's chart.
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
