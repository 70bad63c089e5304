name: Set up
description: Installs what .ci/run expects to find.
runs:
  using: composite
  steps:
    - uses: actions/setup-node@v4
      with:
        node-version: 26
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    # Ubuntu's chromium is a snap, which cannot see the tests' temporary files. The runners come with Chrome.
    - run: echo "GRADMESH_CHROMIUM=/usr/bin/google-chrome" >>"$GITHUB_ENV"
      shell: bash
