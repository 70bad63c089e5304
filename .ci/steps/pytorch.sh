# The Python packages, and users' scripts on real nodes.
# shellcheck shell=bash
# .ci/run defines these variables.
: "${scratch:?}" "${conda:?}" "${python_spec:?}" "${python_frameworks:?}" "${code_seed:?}"

# Runs a command with the pytest files whose comment `# also runs in:` names this step.
with_files_of() {
  local files
  mapfile -t files < <(git grep -lE "^# also runs in:.* $1(,|$)" python/tests)
  "${@:2}" "${files[@]}"
}

run_pytest() { (cd python && "$GRADMESH_PYTHON" -m pytest -p no:cacheprovider "${@#python/}"); }

# pytest takes one core, so it runs beside the steps from `chaos` on, which leave one free. After those, a second process joins it.
run_pytest_suite() {
  # The emulated GPUs are compiled once, into build/.
  PYTHONPATH=python/tests "$GRADMESH_PYTHON" -m emulated_cuda
  run_pytest_parts &
  local first=$! status=0
  until [ -e "$scratch/pytorch.awaited" ]; do sleep 1; done
  run_pytest_parts || status=$?
  wait "$first" && return "$status"
}

# Runs each part of the suite that the other process has not begun.
run_pytest_parts() {
  # Each change of the Python code meets another share of the unchanged programs.
  local part status=0 turn=$((16#$(git rev-parse HEAD:python | cut -c 1-7)))
  for part in 1 2 3 4 5 6; do
    mkdir "$scratch/pytest-$part" 2>/dev/null || continue
    GRADMESH_TEST_TURN=$turn OMP_NUM_THREADS=1 run_suite test:python --no-skips --shard "$part/6" --minutes 50 || status=$?
  done
  return "$status"
}

needs_pytorch() { use_python; }
step_pytorch() { note "pytorch used PyTorch $(pytorch_version "$GRADMESH_PYTHON")"; }

# PyPI has newer versions of PyTorch than conda-forge, but only as CUDA builds, which cannot be imported without most of NVIDIA's libraries.
# The packages that are left out here are loaded only on a GPU.
install_newest() {
  "$conda/newest/bin/uv" pip install --quiet --no-cache --compile-bytecode --python "$GRADMESH_NEWEST_PYTHON" \
    --excludes <(printf '%s\n' triton nvidia-cusolver cuda-bindings) "$@"
}

needs_newest_libraries() { use GRADMESH_NEWEST_PYTHON "$conda/newest/bin/python"; }
prepare_newest_libraries() {
  to_install GRADMESH_NEWEST_PYTHON || return 0
  three_attempts conda_create newest python=3.15 uv
  # TensorBoard changes the default logger of Lightning, so one of the two environments has it.
  three_attempts install_newest torch cbor2 cloudpickle numpy pandas pytest transformers accelerate peft pytorch-lightning tensorboard
}
# Its files use private names of the libraries, or need a CUDA build. The slow step `newest_pytorch` runs all files.
step_newest_libraries() {
  export GRADMESH_PYTHON=$GRADMESH_NEWEST_PYTHON OMP_NUM_THREADS=1
  note "newest_libraries used PyTorch $(pytorch_version "$GRADMESH_PYTHON")"
  with_files_of newest_libraries run_suite test:python
}

needs_newest_pytorch() { use GRADMESH_NEWEST_PYTHON "$conda/newest/bin/python"; }
step_newest_pytorch() {
  if to_install GRADMESH_NEWEST_PYTHON; then
    [ -x "$GRADMESH_NEWEST_PYTHON" ] || three_attempts conda_create newest python=3.15 uv
    three_attempts install_newest torch cbor2 cloudpickle torchvision transformers safetensors numpy pandas pyarrow pytest "${python_frameworks[@]}"
  fi
  export GRADMESH_PYTHON=$GRADMESH_NEWEST_PYTHON
  note "newest_pytorch used PyTorch $(pytorch_version "$GRADMESH_PYTHON")"
  # The emulated GPUs need a CPU build of PyTorch, so skips are allowed. Without pytest, the whole suite would skip.
  "$GRADMESH_PYTHON" -m pytest --version
  OMP_NUM_THREADS=1 run_suite test:python --minutes 50
  HF_HUB_OFFLINE=1 run_suite test:interop --no-skips test/interop/integrations/models/pytorch-engine
}

step_oldest_libraries() {
  three_attempts conda_create oldest "$python_spec" 'pytorch-cpu=2.10' numpy pandas pytest pip
  three_attempts pip_install oldest 'transformers==4.57.*' 'pytorch-lightning==2.4.*' 'accelerate==1.10.*' 'peft==0.17.*' 'cbor2==5.6.*' cloudpickle
  export GRADMESH_PYTHON=$conda/oldest/bin/python OMP_NUM_THREADS=1 GRADMESH_TEST_ALL_CASES=1
  with_files_of oldest_libraries run_suite test:python
}

run_generated() { OMP_NUM_THREADS=1 PYTHONPATH=$PWD/python:$PWD/python/tests "$GRADMESH_PYTHON" -m generated "$@"; }

needs_generated() { use_python; }
# Any silent difference or wrong message fails. Each change of the Python code meets other seeds.
step_generated() {
  local first=$((16#$(git rev-parse HEAD:python | cut -c 1-7) % 4925))
  run_generated --first "$first" --count $((first + 75)) --allow-chance
}

needs_generated_share() { use_python; }
# At least 900 of these must have the result of plain Python.
step_generated_share() { run_generated --count 1000; }

needs_files() { use_python; }
step_files() {
  # This is a second run in one project, which the submitter leaves and joins again.
  twice npm run test:generated-files -- --from 100 --count 20 --per-job 20 --scenario alone,return
  # Two machines train apart after a cut, and reunite with the files of the one that has not submitted the job.
  twice npm run test:generated-files -- --from 9400 --count 10 --scenario cut-other-wins
}

needs_generated_files() { use_python; }
# Ten seeds share a job, so the first is a multiple of ten.
step_generated_files() { npm run test:generated-files -- --count 300 --from $((10 * code_seed)); }

needs_attach() { use_python; }
# One file takes five scripts through ten kills each.
step_attach() { GRADMESH_TEST_KILLS=10 HF_HUB_OFFLINE=1 run_suite test:interop --no-skips --minutes 110 test/interop/attach/; }

needs_divided() { use_python; }
# fastai would replace PyTorch and bring spaCy, so it gets only the packages that its training loop imports.
step_divided() {
  "$GRADMESH_PYTHON" -m venv --system-site-packages "$scratch/divided"
  export GRADMESH_PYTHON=$scratch/divided/bin/python HF_HUB_OFFLINE=1 OMP_NUM_THREADS=1 GRADMESH_TEST_ALL_CASES=1
  three_attempts "$GRADMESH_PYTHON" -m pip install --quiet fastprogress 'plum-dispatch<2.10' ipykernel matplotlib skorch
  three_attempts "$GRADMESH_PYTHON" -m pip install --quiet --no-deps fastai fastdownload fasttransform
  with_files_of divided run_pytest -q
  run_suite test:interop --no-skips --minutes 30 test/interop/divided/
}

needs_launch() { use_python; }
step_launch() { run_suite test:interop --no-skips --minutes 30 test/interop/launch/; }

needs_verify() { use_python; }
step_verify() { run_suite test:interop --no-skips --minutes 60 test/interop/verify/; }

needs_unchanged() {
  use_python
  use_tools
}
# These packages change the frameworks' defaults, so they get an environment of their own. No package has the two examples of transformers,
# which are skipped unless GRADMESH_TRANSFORMERS_EXAMPLES names their folder.
step_unchanged() {
  "$GRADMESH_PYTHON" -m venv --system-site-packages "$scratch/unchanged"
  export GRADMESH_PYTHON=$scratch/unchanged/bin/python HF_HUB_OFFLINE=1 OMP_NUM_THREADS=1 GRADMESH_TEST_ALL_CASES=1
  # A later TensorBoard needs a newer protobuf than it declares, and Lightning 2.6 calls a method that jsonargparse 5 lacks.
  three_attempts "$GRADMESH_PYTHON" -m pip install --quiet evaluate 'jsonargparse[signatures]<5' mlflow-skinny 'tensorboard==2.20.*' wandb
  with_files_of unchanged run_pytest python/tests/unchanged/check_trackers.py
  run_suite test:pretrained --minutes 30 test/pretrained/unchanged/
}

needs_real_programs() { use_python; }
step_real_programs() {
  three_attempts conda_create uv uv
  PATH=$PATH:$conda/uv/bin npm run test:real-programs -- --folder "$scratch/real-programs"
}

needs_pretrained() {
  use_python
  use_mail
}
step_pretrained() { run_suite test:pretrained --no-skips test/pretrained/short/; }

needs_fine_tuning() {
  use_python
  use_mail
}
step_fine_tuning() { run_suite test:pretrained --no-skips --jobs 1 test/pretrained/fine-tuning/; }

needs_examples() { use_python; }
# The guide's commands download their data with apt-get.
step_examples() {
  three_attempts as_root apt-get update -qq
  # gensim has no wheel for this Python, so pip compiles it.
  three_attempts "$GRADMESH_PYTHON" -m pip install --quiet 'gensim>=4.4'
  run_suite test:pretrained --no-skips --minutes 30 test/pretrained/examples/
}

needs_large_models() { use_python; }
# These tests measure memory and start many trainers each, so they run one at a time.
step_large_models() {
  HF_HUB_OFFLINE=1 run_suite test:interop --no-skips --jobs 1 test/interop/large-models/
  run_suite test:pretrained --no-skips --minutes 60 test/pretrained/large-models/
}
