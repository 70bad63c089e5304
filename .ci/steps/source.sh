# The README's test command, the linters, and the checks that need no other program.
# shellcheck shell=bash
# .ci/run defines these variables.
: "${scratch:?}" "${code_seed:?}"

# Whoever follows the README gets no second attempt. The step `pytorch` runs the pytest suite.
step_test() { run_suite_once test --except python/tests; }

needs_lint() {
  use_python
  use_tools
  packages+=(clang-tidy-22 shellcheck)
}
# Biome and the TypeScript compiler are part of `npm test`. mypy and clang-tidy each take a minute to read PyTorch's types and headers.
prepare_lint() {
  "$GRADMESH_TOOLS_PYTHON" -m ruff check --no-cache .
  git ls-files -z '*.py' | xargs -0 "$GRADMESH_TOOLS_PYTHON" -m ruff format --no-cache --check
  git ls-files -z .ci/run '*.sh' '*.sbatch' | xargs -0 shellcheck --external-sources --severity warning
  "$(dirname "$GRADMESH_TOOLS_PYTHON")/actionlint"
  local python file torch
  python=$(command -v "$GRADMESH_PYTHON")
  (cd python && "$GRADMESH_TOOLS_PYTHON" -m mypy --python-executable "$python" --cache-dir "$scratch/mypy" gradmesh gradmesh_engine)
  torch=$(PYTHONPATH=python/tests "$python" -c 'from emulated_cuda.build import torch_prefix; print(torch_prefix())')
  for file in $(git ls-files '*.cc' '*.h' | grep -vxFf .ci/older-cpp-files); do
    echo "clang-tidy $file"
    local flags=(-DNAPI_VERSION=8 -DNODE_ADDON_API_CPP_EXCEPTIONS_ALL -Inative/src -isystem node_modules/node-addon-api
      -isystem node_modules/node-api-headers/include)
    [[ $file != python/* ]] || flags=(-isystem "$torch/include")
    clang-tidy-22 --quiet "$file" -- -x c++ -std=c++23 "${flags[@]}"
  done
}
step_lint() { :; }

prepare_docs() { npm run docs -- --check; }
step_docs() { :; }

# Each change meets another sixth of these files.
step_side_sample() { run_suite test:side --shard $((code_seed % 6 + 1))/6; }

step_side_features() { run_suite test:side; }

prepare_simulation() { npm run simulate -- --seeds 1000 --from "$code_seed"; }
step_simulation() { :; }

step_long_simulation() { npm run simulate -- --seeds 5000 --from $((code_seed + 1000)); }

step_exhaustive() { npm run test:exhaustive; }

prepare_learning() { npm run test:strategies -- learning; }
step_learning() { :; }

step_accuracy() { npm run test:accuracy; }

step_fuzz() { npm run fuzz -- --seed "$GRADMESH_TEST_SEED" --runs 200; }
