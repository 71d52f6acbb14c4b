# Builds the release files and the image, and takes a lock with each. For a pushed tag, it then pushes
# the image and creates a draft release. A manual run publishes nothing.
name: Release

on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      # Binaries built on the runner itself would need its newer glibc.
      image: rust:1.100.1-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - name: Check that the tag matches the version
        if: github.event_name == 'push'
        run: |
          expected=v$(make release-version)
          [ "$GITHUB_REF_NAME" = "$expected" ] ||
            { echo "the tag is $GITHUB_REF_NAME, but Cargo.toml needs $expected" >&2; exit 1; }
      - run: make check-windows
      - run: make release
      - run: make prove-release
      - uses: actions/upload-artifact@v7
        with:
          name: files-linux
          path: target/release-files
          if-no-files-found: error

  macos:
    strategy:
      matrix:
        runner: [macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: brew install redis
      - run: make archive
      - run: make test-archive
      - uses: actions/upload-artifact@v7
        with:
          name: files-${{ matrix.runner }}
          path: target/release-files
          if-no-files-found: error

  image:
    needs: linux
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    env:
      ARCHITECTURE: ${{ matrix.architecture }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: files-linux
          path: target/release-files
      - name: Take a lock with the archive on Ubuntu 22.04
        run: |
          docker run --rm --init --volume "$PWD:/src" --workdir /src ubuntu:22.04 \
            sh -c 'tools/need make=make python3=python3 && make test-archive'
      - name: Build the image from the archive
        # The build image only provides the CA certificates.
        run: |
          mkdir target/image
          tar -xzf target/release-files/*-linux-"$ARCHITECTURE".tar.gz --strip-components 1 -C target/image
          docker build --tag "redlockd:$ARCHITECTURE" --build-arg BUILD_IMAGE=buildpack-deps:bookworm-curl \
            --file Dockerfile target/image
          docker save --output "target/image-$ARCHITECTURE.tar" "redlockd:$ARCHITECTURE"
      - name: Take a lock with the image
        run: |
          docker run --detach --name redis redis:8
          docker run --detach --name proxy --network container:redis --read-only "redlockd:$ARCHITECTURE" \
            serve --nodes-urls redis://127.0.0.1:6379 --nodes-bootstrap now
          trap 'docker logs proxy' EXIT
          timeout 60 sh -c 'until docker exec proxy redlockd acquire release; do sleep 1; done'
      - uses: actions/upload-artifact@v7
        with:
          name: image-${{ matrix.architecture }}
          path: target/image-*.tar
          if-no-files-found: error

  publish:
    if: github.event_name == 'push'
    needs: [linux, macos, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: files-*
          merge-multiple: true
          path: target/release-files
      - uses: actions/download-artifact@v8
        with:
          pattern: image-*
          merge-multiple: true
          path: target
      - run: make checksums
      - name: Push the image
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          for architecture in amd64 arm64; do
            docker load --input "target/image-$architecture.tar"
            docker tag "redlockd:$architecture" "$image-$architecture"
            docker push "$image-$architecture"
          done
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
      - name: Create a draft release, with the version's section of the changelog
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { inside = ($2 == version); next } inside' CHANGELOG.md |
            gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file - target/release-files/*
