"""Asks this interpreter's PyTorch about GPUs, and prints the answer as JSON. actors/training/engines/pytorch/gpus.ts runs this file."""

import importlib.util
import json
import os
import runpy
import sys
from typing import Any


def read_build() -> dict[str, Any]:
    """Returns the variables of `torch.version` without importing torch, which takes seconds."""
    spec = importlib.util.find_spec("torch")
    if spec is None or spec.origin is None:
        return {}
    return runpy.run_path(os.path.join(os.path.dirname(spec.origin), "version.py"))


def list_rocm_gpus() -> list[dict[str, Any]]:
    """Lists the GPUs that a ROCm build sees. nvidia-smi lists those of a CUDA build."""
    if not read_build().get("hip"):
        return []
    import torch

    gpus = [torch.cuda.get_device_properties(index) for index in range(torch.cuda.device_count())]
    # Some consumer cards have no UUID of their own.
    return [{"name": gpu.name, "memory": gpu.total_memory, "identity": f"{gpu.uuid}-{getattr(gpu, 'pci_bus_id', 0)}"} for gpu in gpus]


def try_gpu() -> str:
    """Takes a step on the first visible GPU, and returns PyTorch's version. A build may see a GPU for which it has no kernels."""
    build = read_build()
    if not (build.get("cuda") or build.get("hip")):
        raise RuntimeError(f"PyTorch {build['__version__']} was built without CUDA or ROCm" if build else "this Python has no PyTorch")
    import torch

    weights = torch.ones(8, 8, device="cuda", requires_grad=True)
    (gradient,) = torch.autograd.grad((weights @ weights).sum(), weights)
    if gradient.sum().item() != 2 * 8**3:
        raise RuntimeError("a gradient on the GPU is wrong")
    return str(build["__version__"])


if __name__ == "__main__":
    # The names of this package's modules must not hide those that torch imports.
    sys.path[:] = [entry for entry in sys.path if os.path.realpath(entry) != os.path.dirname(os.path.realpath(__file__))]
    try:
        answer: dict[str, Any] = {"result": list_rocm_gpus() if sys.argv[1] == "list" else try_gpu()}
    except Exception as error:
        answer = {"problem": (str(error).strip() or type(error).__name__).splitlines()[0]}
    print("\ngradmesh", json.dumps(answer), flush=True)
