name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  usual:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      # The tests of upgrades check out earlier releases.
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/setup
      # Only root can create network namespaces.
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run
