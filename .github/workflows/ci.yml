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
      - uses: actions/setup-python@v6 # the last part of .ci/run takes the newest, the others that of .python-version
        with:
          python-version: |
            3.15
            3.14
      - uses: actions/setup-node@v6
        with:
          node-version-file: tests/browser/package.json
      - run: sudo ./cluster/install-extras.sh --references
      - run: ./.ci/run
