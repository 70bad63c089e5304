name: Release

on:
  push:
    tags: ['v*']

permissions:
  contents: read

jobs:
  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: test "$GITHUB_REF_NAME" = "v$(jq --raw-output .version package.json)"
      # The step `wheel` compiles the prebuilt addon, which the npm package then includes.
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run wheel
        env:
          GRADMESH_WHEELS: build/wheels
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run tarball
      - run: sudo --preserve-env env "PATH=$PATH" npm pack
      - uses: actions/upload-artifact@v4
        with:
          name: wheels
          path: build/wheels/*.whl
          if-no-files-found: error
      - uses: actions/upload-artifact@v4
        with:
          name: package
          path: gradmesh-*.tgz
          if-no-files-found: error
