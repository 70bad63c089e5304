#!/usr/bin/env bash
# Prints the seed of the tests, which follows from the committed code. Every change meets a new one, and a clone of a commit that CI has
# passed meets the same as CI did, also after an edit of the manual.
set -euo pipefail
cd "$(dirname "$0")/.."
hash=$(git ls-tree HEAD | grep -vE $'\t(docs|.*\\.md)$' | git hash-object --stdin)
echo $((16#${hash:0:7}))
