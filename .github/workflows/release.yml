name: Release

on:
  push:
    tags: ['v*']

permissions:
  contents: read

jobs:
  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: test "$GITHUB_REF_NAME" = "v$(jq --raw-output .version package.json)"
      - run: .ci/run tarball
      - run: npm pack
      - uses: actions/upload-artifact@v4
        with:
          name: package
          path: gradmesh-*.tgz
          if-no-files-found: error
