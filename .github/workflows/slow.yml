name: Slow steps

on:
  schedule:
    - cron: '0 2 * * 6'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: echo "steps=$(.ci/run --list-slow | jq --raw-input --compact-output 'split(" ")')" >>"$GITHUB_OUTPUT"

  slow:
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/setup
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run "$STEP"
        env:
          STEP: ${{ matrix.step }}
