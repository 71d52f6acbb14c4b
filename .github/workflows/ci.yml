name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # Reports the common failures first. The job below also runs these checks.
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container:
      image: rust:1.100.1-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - run: cargo fmt --all --check
      - uses: actions/cache@v6
        with:
          path: |
            /usr/local/cargo/registry
            target/debug
          # This file has the compiler's version.
          key: quick-${{ hashFiles('Cargo.*', '.cargo/*', 'tools/settings.mk', '.github/workflows/ci.yml') }}
      - run: make --keep-going deny lint
      - run: make test
        if: ${{ !cancelled() }}

  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      # The stored instruction counts depend on the compiler's version.
      image: rust:1.100.1-bookworm
      # The tests need an init process that reaps orphans, and they create namespaces and mounts.
      # Docker inside this container can limit memory only in the host's cgroup namespace.
      options: --init --privileged --cgroupns=host
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - run: .ci/run
