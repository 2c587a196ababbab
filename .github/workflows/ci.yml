# For a public home of the project. It has never run.
name: ci
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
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
      PYTHON: python # that of the matrix; make would look for the newest
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0, persist-credentials: false}
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - if: runner.os != 'Windows'
        run: make test
      - if: runner.os == 'Linux' && matrix.python == '3.15'
        run: make test-newest
      # The other tests rely on a POSIX shell, signals and devices.
      - if: runner.os == 'Windows'
        run: |
          python -m pip install --editable '.[broker]' pytest pytest-timeout
          python -m pytest tests/test_platforms.py
  debian:
    strategy:
      fail-fast: false
      matrix:
        targets: [check docs test-slow, test-previous test-repeats]
    runs-on: ubuntu-latest
    timeout-minutes: 75
    container:
      image: node:20-bookworm # Debian 12 with Python 3.11, make and npm
      options: --init # Tests of killed workers leave orphans, which need a parent that reaps them.
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0, persist-credentials: false} # The tests run earlier releases.
      - run: chown -R root . # Git refuses a checkout that belongs to the runner's user.
      - run: apt-get update && apt-get install --yes python3-venv python3-dev
      - run: make ${{ matrix.targets }}
