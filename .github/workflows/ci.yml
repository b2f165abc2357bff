name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # The two commands from the README, run as an unprivileged user.
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          # The compatibility tests read earlier releases from the Git history.
          fetch-depth: 0
          persist-credentials: false
      - run: pipx run uv python install
      - run: scripts/demo
      # With CI=true, tests would fail instead of skipping when an optional program is missing.
      - run: env -u CI scripts/test

  # Every change runs the landing tier. Every night, and on request, the full suite and the leak test run instead.
  # The scripts install Debian packages, and some tests create network and mount namespaces, so this job runs as root
  # in a privileged container.
  tests:
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(contains(fromJSON('["schedule", "workflow_dispatch"]'), github.event_name) && '["full", "leaks"]' || '["landing"]') }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.suite == 'landing' && 45 || 150 }}
    container:
      image: node:26-bookworm
      options: --privileged --init --shm-size 8g
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # The tests install Helm and a Kubernetes API server with micromamba.
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: micromamba create --yes --prefix /opt/python --channel conda-forge "python=$(cat .python-version)" pip
      - run: micromamba create --yes --prefix /opt/newest-python --channel conda-forge python=3.15
      - run: printf '%s\n' /opt/newest-python/bin /opt/python/bin >>"$GITHUB_PATH"
      - if: matrix.suite == 'landing'
        run: .ci/run
      - if: matrix.suite == 'full'
        run: .ci/run --all
      # Each run has a new ID, so it explores new episodes. The log shows the seed, which reproduces a finding.
      - if: matrix.suite == 'leaks'
        run: scripts/test tests/test_data_leak_exploration.py tests/test_data_leak_tracking.py -k "explore or random" -n0 -s
        env:
          COMITY_MINUTES: 30  # For each of the two tests
          COMITY_SEED: ${{ github.run_id }}
