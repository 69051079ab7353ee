# Each job on Linux is one command of `cargo xtask`, which installs what it needs. Together they check what `.ci/run` checks.
# The other systems run the tests that need no server.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  xtask:
    name: ${{ matrix.command }}
    runs-on: ubuntu-latest
    # The tests use Debian's packages.
    container:
      image: rust:1-bookworm
      # Their servers keep their data in /dev/shm, and some tests create namespaces.
      options: --init --shm-size=4g --cap-add=SYS_ADMIN --security-opt=apparmor=unconfined
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # Pushes have fixed seeds. The nightly run has new ones.
        command: >-
          ${{ fromJSON(github.event_name == 'schedule'
          && '["new-seeds"]'
          || '["test", "test all stores", "test all lints", "test all promises"]') }}
    steps:
      - uses: actions/checkout@v6
        with:
          # The checks of compatibility read the released commits.
          fetch-depth: 0
      - name: Let git read a checkout of another user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup toolchain install && rustup component add clippy rustfmt
      - uses: mamba-org/setup-micromamba@v3
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.command }}
      - run: cargo xtask ${{ matrix.command }}

  portable:
    name: ${{ matrix.system }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        system: [windows-latest, macos-latest]
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install
      - uses: Swatinem/rust-cache@v2
      - run: cargo run --example quickstart
      - run: cargo test --package distlock-portable -- --test-threads=1
