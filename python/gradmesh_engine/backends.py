"""Forms groups of NCCL or Gloo among the processes of one node."""

import os
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from .compat.torch import gloo_on_loopback


def open_backend(path: str, rank: int, size: int, device: torch.device, timeout: timedelta) -> Any:
    """Forms a group of NCCL or Gloo with the processes that use the same file."""
    store = dist.FileStore(path, size)  # type: ignore[attr-defined]
    store.set_timeout(timeout)
    # Neither library encrypts its traffic, so it must stay on this machine.
    if library_for(device) == "nccl":
        os.environ.update(NCCL_SOCKET_IFNAME="lo", NCCL_IB_DISABLE="1")
        # NCCL allocates outside of PyTorch's cache, which may hold all of the GPU's memory.
        torch.cuda.empty_cache()
        return dist.ProcessGroupNCCL(store, rank, size, dist.ProcessGroupNCCL.Options())
    return gloo_on_loopback(store, rank, size, timeout)


def library_for(device: torch.device) -> str:
    name = "nccl" if device.type == "cuda" else "gloo"
    if torch.__version__ < "2.7":
        raise RuntimeError(f"PyTorch {torch.__version__} cannot abort a process group; install 2.7 or newer")
    if not (dist.is_available() and dist.is_backend_available(name)):
        raise RuntimeError(f"PyTorch {torch.__version__} was built without {name}")
    return name
