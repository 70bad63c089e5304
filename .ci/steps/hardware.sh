# The native addon, RDMA and GPUs, on software that stands in for the hardware.
# shellcheck shell=bash

step_ucx() { twice npm run test:rdma -- --require --without-machine; }

needs_rdma() { use_python; }
prepare_rdma() { npm run test:rdma -- --require --prepare-only; }
step_rdma() {
  twice npm run test:rdma -- --require --prepared
  twice npm run test:rdma -- --require --prepared --script "$GRADMESH_PYTHON" --minutes 30
}

prepare_sanitizers() {
  npm run test:asan -- --prepare-only
  npm run test:tsan -- --prepare-only
}
step_sanitizers() {
  local sanitizer part
  for sanitizer in asan tsan; do
    for part in core image operators parquet shm; do npm run "test:$sanitizer" -- --prepared --part "$part"; done
    twice npm run "test:$sanitizer" -- --prepared --part ucx
  done
}

needs_cuda() { use_cuda; }
step_cuda() { run_suite test:cuda --no-skips --except test/cuda/slow; }

needs_gpu() {
  use_python
  use_vulkan
  use_cuda
}
step_gpu() {
  npm run test:gpu
  run_suite test:cuda --no-skips test/cuda/slow
  run_suite test:interop --no-skips --minutes 60 test/interop/gpu/
  GRADMESH_TEST_ALL_CASES=1 OMP_NUM_THREADS=1 with_files_of gpu run_pytest -q
}
