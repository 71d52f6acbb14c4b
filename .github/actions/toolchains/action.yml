name: Toolchains
description: Adds the programs that Debian 12 lacks to a Rust container. The make targets install the rest.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        # The runner's user owns the checkout, but the container runs as root.
        git config --system --add safe.directory '*'
        # The image omits these parts of a standard Debian installation.
        apt-get update -qq
        apt-get install -y -qq --no-install-recommends iproute2 python3-venv
        rustup component add clippy llvm-tools rustfmt
    - uses: actions/setup-go@v6
      with:
        go-version: "1.26"
        cache: false
    - uses: actions/setup-node@v5
      with:
        node-version: 20
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
