# Builds and tests the files of a release. For a tag, it attaches them to a draft, which a maintainer publishes.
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
  long-checks:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: rustup toolchain install stable
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: sudo env "PATH=$PATH" "HOME=$HOME" "JAVA_HOME=$JAVA_HOME" bash .ci/release

  packages:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # This image decides which glibc the binaries contain.
    container: rust:1.100-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      # The LGPL requires the source beside the binaries. Debian keeps it only for the current version.
      - name: Update glibc and fetch its source
        run: |
          sed -i 's/^Types: deb$/Types: deb deb-src/' /etc/apt/sources.list.d/debian.sources
          apt-get update
          apt-get install -y --no-install-recommends libc-bin libc6-dev python3
          mkdir -p target/glibc-source target/dist
          (cd target/glibc-source && apt-get source --download-only "glibc=$(dpkg-query -W -f '${source:Version}' libc6-dev)")
          tar -C target -cf "target/dist/glibc-source-$(uname -m).tar" glibc-source
      # The checkout belongs to another user, and the packages take their date from the commit.
      - run: git config --global --add safe.directory "$PWD"
      - run: make dist
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ runner.arch }}
          path: target/dist
          if-no-files-found: error

  # Runs on another distribution than the build, as users will.
  wheel:
    needs: packages
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: packages-${{ runner.arch }}
          path: target/dist
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make check SUITE=wheel

  images:
    needs: packages
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: packages-${{ runner.arch }}
          path: target/dist
      - name: Build both images from the tarball
        run: |
          mkdir target/binaries target/images
          tar -xzf target/dist/walrus-*.tar.gz -C target/binaries --transform 's|.*/||' \
            --wildcards '*/bin/walrus*' '*/THIRD-PARTY-NOTICES'
          version=$(target/binaries/walrus --version | cut -d ' ' -f 2)
          build() { docker build -f deploy/Dockerfile --build-context binaries=target/binaries "$@" .; }
          build -t "walrus:$version"
          build -t "walrus-kafka:$version" --target kafka
          for image in walrus walrus-kafka; do
            docker run --rm --entrypoint walrus "$image:$version" --check-config > /dev/null
            [[ $(docker run --rm --entrypoint walrus "$image:$version" --remote-storage s3://a --check-config 2>&1) \
              == *"--features remote-storage"* ]]
            docker save "$image:$version" | gzip > "target/images/$image-image-$version-linux-$(uname -m).tar.gz"
          done
      - uses: actions/upload-artifact@v4
        with:
          name: images-${{ runner.arch }}
          path: target/images
          if-no-files-found: error

  # No files for macOS are released yet. This checks the documented way to install there.
  macos:
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install stable
      - run: cargo install --locked --path engine
      - name: Run the quick start
        run: |
          walrus --dev > ready.json &
          until [ -s ready.json ]; do kill -0 $!; sleep 1; done
          echo hello | walrus-cli produce logs
          [ "$(walrus-cli consume logs)" = hello ]
          kill $!

  draft:
    if: github.ref_type == 'tag'
    needs: [long-checks, wheel, images, macos]
    runs-on: ubuntu-latest
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - run: sha256sum walrus* glibc-source-*.tar > SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
