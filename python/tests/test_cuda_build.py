# also runs in: newest_libraries
"""The engine's CUDA-only calls still exist in PyTorch's real CUDA build. The emulated GPUs have only the interface of a CPU build."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from cuda_build.libraries import write_libraries

import gradmesh_engine


@pytest.mark.cuda_build
def test_groups_copies_and_shards_run_on_the_real_nccl_backend(tmp_path):
    libraries = write_libraries(Path(torch.__file__).parent, tmp_path)
    # The libraries that pip has installed would come first in PyTorch's search path.
    variables = {"LD_PRELOAD": " ".join(map(str, libraries)), "LD_LIBRARY_PATH": str(tmp_path), "GRADMESH_TRUSTED_ADDRESS": "127.0.0.1"}
    env = os.environ | variables | {"PYTHONPATH": str(Path(gradmesh_engine.__file__).parents[1])}
    command = [sys.executable, Path(__file__).parent / "cuda_build/calls.py", tmp_path]
    result = subprocess.run(command, env=env, capture_output=True, text=True, timeout=600)
    assert result.stdout.split()[-3:] == ["sum_in_groups", "copy_and_hash", "train_shard"], result.stderr[-3000:]
