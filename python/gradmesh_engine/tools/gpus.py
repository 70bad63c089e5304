"""Asks this interpreter's PyTorch about GPUs, and prints the answer as JSON. training/engines/pytorch/gpus.ts runs this file."""

import importlib.util
import json
import os
import runpy
import sys
from typing import Any

OLDEST_PYTHON = (3, 14)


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
    check_gradient("cuda")
    return str(build["__version__"])


def check_gradient(device: str) -> None:
    import torch

    weights = torch.ones(8, 8, device=device, requires_grad=True)
    (gradient,) = torch.autograd.grad((weights @ weights).sum(), weights)
    if gradient.sum().item() != 2 * 8**3:
        raise RuntimeError("a gradient on the GPU is wrong")


def describe() -> dict[str, Any]:
    """Describes this interpreter, its PyTorch and each visible GPU for `mesh doctor`."""
    version = sys.version.split()[0]
    if sys.version_info < OLDEST_PYTHON:
        raise RuntimeError(f"Python {version} at {sys.executable} is too old")
    report = {"python": version, "executable": sys.executable}
    try:
        import torch
    except Exception as error:
        return {**report, "problem": first_line(error)}

    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    build = {"version": str(torch.__version__), "gpus": [describe_gpu(index) for index in range(count)]}
    if torch.version.hip:
        build["platform"] = f"ROCm {torch.version.hip}"
    elif torch.version.cuda:
        build["platform"] = f"CUDA {torch.version.cuda}"
    return {**report, "torch": build}


def describe_gpu(index: int) -> dict[str, Any]:
    import torch

    properties = torch.cuda.get_device_properties(index)
    gpu = {"name": properties.name, "memory": properties.total_memory}
    try:
        check_gradient(f"cuda:{index}")
    except Exception as error:
        gpu["problem"] = first_line(error)
    return gpu


def first_line(error: Exception) -> str:
    return (str(error).strip() or type(error).__name__).splitlines()[0]


if __name__ == "__main__":
    # The names of this package's modules must not hide those that torch imports.
    sys.path[:] = [entry for entry in sys.path if os.path.realpath(entry) != os.path.dirname(os.path.realpath(__file__))]
    questions = {"describe": describe, "list": list_rocm_gpus, "try": try_gpu}
    try:
        answer: dict[str, Any] = {"result": questions[sys.argv[1]]()}
    except Exception as error:
        answer = {"problem": first_line(error)}
    print("\ngradmesh", json.dumps(answer), flush=True)
