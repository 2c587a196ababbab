# For a public home of the project. It has never run.
name: ci
on:
  push:
    branches: [main]
    tags: ["*"]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
permissions:
  contents: read
concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
defaults:
  run:
    shell: bash
jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
        python: ["3.11", "3.15"]
        include:
          - {os: ubuntu-latest, python: "3.12"}
          - {os: ubuntu-latest, python: "3.13"}
          - {os: ubuntu-latest, python: "3.14"}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    env:
      PYTHON: python # that of the matrix; make would look for others first
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0, persist-credentials: false}
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - if: runner.os != 'Windows'
        run: make test
      # The other tests rely on a POSIX shell, signals and devices.
      - if: runner.os == 'Windows'
        run: |
          python -m pip install --constraint requirements-dev.lock --editable '.[broker]' pytest pytest-timeout
          python -m pytest tests/test_platforms.py
  landing:
    runs-on: ubuntu-latest
    timeout-minutes: 40 # Its cache is cold.
    container: &debian
      image: node:20-bookworm # Debian 12 with Python 3.11, make and npm
      options: --init # Tests of killed workers leave orphans, which need a parent that reaps them.
    steps:
      - &checkout
        uses: actions/checkout@v4
        with: {fetch-depth: 0, persist-credentials: false} # The tests run earlier releases.
      - &prepare
        run: |
          chown -R root . # Git refuses a checkout that belongs to the runner's user.
          apt-get update && apt-get install --yes python3-venv python3-dev
      - run: .ci/run
  full:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' || github.ref_type == 'tag'
    strategy:
      fail-fast: false
      matrix:
        command: [.ci/run full, make test-previous test-repeats test-newest]
    runs-on: ubuntu-latest
    timeout-minutes: 150
    container: *debian
    steps:
      - *checkout
      - *prepare
      - uses: mamba-org/setup-micromamba@v2 # It provides the newest Python.
        with: {init-shell: none}
      - run: ${{ matrix.command }}
      - if: always() && matrix.command == '.ci/run full'
        uses: actions/upload-artifact@v4
        with: {name: coverage, path: htmlcov}
