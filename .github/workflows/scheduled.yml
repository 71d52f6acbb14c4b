# The checks whose results can change without a commit.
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
