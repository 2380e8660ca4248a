name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: actions/setup-go@v7
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3
      # The runner's default, GCC 13, does not know -std=c23.
      - name: Select a GCC that knows C23 and C++23
        run: |
          sudo apt-get update -qq
          sudo apt-get install -y -qq gcc-14 g++-14
          for name in cc gcc; do sudo ln -sf /usr/bin/gcc-14 "/usr/local/bin/$name"; done
          for name in c++ g++; do sudo ln -sf /usr/bin/g++-14 "/usr/local/bin/$name"; done
      # As root, the script installs the system packages, and the tests about other users run.
      - run: sudo chown -R root . && sudo env "PATH=$PATH" .ci/run
