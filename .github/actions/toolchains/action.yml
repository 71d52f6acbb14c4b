name: Toolchains
description: Adds the programs that Debian 12 lacks to a Rust container. The make targets install the rest.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        # The runner's user owns the checkout, but the container runs as root.
        git config --system --add safe.directory '*'
        apt-get update -qq
        apt-get install -y -qq --no-install-recommends iproute2 maven
        rustup component add clippy llvm-tools rustfmt
    - uses: actions/setup-go@v7
      with:
        go-version: "1.27"
        cache: false
    - uses: actions/setup-node@v7
      with:
        node-version: 26
    - uses: actions/setup-java@v6
      with:
        distribution: temurin
        java-version: 25
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
    - shell: bash
      run: |
        micromamba create --quiet --yes --prefix /opt/python --channel conda-forge python=3.15 pip
        # Debian's Maven only downloads the current one.
        mvn --batch-mode --quiet dependency:copy -Dartifact=org.apache.maven:apache-maven:3.10.3:tar.gz:bin -DoutputDirectory=/tmp
        tar -xzf /tmp/apache-maven-3.10.3-bin.tar.gz -C /opt
        printf '%s\n' /opt/python/bin /opt/apache-maven-3.10.3/bin >> "$GITHUB_PATH"
