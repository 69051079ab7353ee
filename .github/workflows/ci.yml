# Linux runs `.ci/run`, which installs what it needs. It is one job, because its last step needs to know all tests that have run.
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
  linux:
    runs-on: ubuntu-latest
    # The tests use Debian's packages.
    container:
      image: rust:1-bookworm
      # Their servers keep their data in /dev/shm, and some tests create namespaces.
      options: --init --shm-size=4g --cap-add=SYS_ADMIN --security-opt=apparmor=unconfined
    timeout-minutes: ${{ github.event_name == 'schedule' && 240 || 90 }}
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
          key: ${{ github.event_name == 'schedule' && 'nightly' || 'ci' }}
      # Pushes run the gate. The nightly run has the long suite, new seeds, and the newest versions.
      - if: github.event_name != 'schedule'
        run: CARGO_BUILD_BUILD_DIR="$PWD/target" .ci/run
      - if: github.event_name == 'schedule'
        run: cargo xtask long
      - if: ${{ github.event_name == 'schedule' && !cancelled() }}
        run: cargo xtask new-seeds
      - if: ${{ github.event_name == 'schedule' && !cancelled() }}
        run: cargo xtask full newest

  # Each planted fault takes a build, so this is a job of its own.
  plant:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    container:
      image: rust:1-bookworm
      options: --init --shm-size=4g --cap-add=SYS_ADMIN --security-opt=apparmor=unconfined
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install
      - uses: mamba-org/setup-micromamba@v3
      - run: cargo xtask plant

  # The two suites only run one eighth of the late requests. The whole table needs a job of its own.
  late:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    container:
      image: rust:1-bookworm
      options: --init --shm-size=4g --cap-add=SYS_ADMIN --security-opt=apparmor=unconfined
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install
      - uses: mamba-org/setup-micromamba@v3
      - run: cargo xtask full late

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
