name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # tests of upgrades build earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v6 # for the last part of .ci/run; the others prefer the system's Python
        with:
          python-version: "3.14"
      - run: sudo ./cluster/install-extras.sh --references
      - run: ./.ci/run
