name: Site

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      # The site does not need the native addon.
      - run: npm run site
        env:
          GRADMESH_NATIVE: 'off'
      - uses: actions/upload-artifact@v4
        with:
          name: site
          path: build/site/html
          if-no-files-found: error
