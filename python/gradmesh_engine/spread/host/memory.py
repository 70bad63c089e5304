"""Says how much memory the script's process can still take, beyond the most that it has used so far, and uses some of that for speed."""

import contextlib
import ctypes
import functools
import os
import re
import resource
from collections.abc import Iterator
from pathlib import Path

import torch

# The parameters of glibc's `mallopt`, with the values that training/engines/pytorch/process.ts gives the trainers.
_TRIM_THRESHOLD, _MMAP_THRESHOLD = (-1, 2**31 - 1), (-3, 2**25)


def spare_bytes(device: torch.device) -> int:
    if device.type == "cuda":
        free, _ = torch.cuda.mem_get_info(device)
        return free + torch.cuda.memory_reserved(device) - torch.cuda.max_memory_allocated(device)
    sizes = {name: 1024 * int(size) for name, size in re.findall(r"(\w+):\s+(\d+) kB", _text_of("/proc/self/status", "/proc/meminfo"))}
    spare = [sizes["MemAvailable"], *_spare_in_cgroups()]
    for limit, used in ((resource.RLIMIT_DATA, "VmData"), (resource.RLIMIT_AS, "VmSize")):
        most = resource.getrlimit(limit)[0]
        spare += [] if most == resource.RLIM_INFINITY else [most - sizes[used]]
    return min(spare) - (sizes["VmHWM"] - sizes["VmRSS"])


@functools.cache
def keep_freed_memory(device: torch.device) -> None:
    """Saves the page faults of each step's activations, for which the trainers would wait. The process must have room to double."""
    is_tuned = os.environ.keys() & {"MALLOC_MMAP_THRESHOLD_", "MALLOC_TRIM_THRESHOLD_", "GLIBC_TUNABLES"}
    has_room = device.type == "cpu" and spare_bytes(device) > 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    if has_room and not is_tuned and (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)):
        mallopt(*_TRIM_THRESHOLD)
        mallopt(*_MMAP_THRESHOLD)


def _spare_in_cgroups() -> Iterator[int]:
    """A container and a job of Slurm have such limits. The cache of files does not count, because the kernel frees it."""
    for line in _text_of("/proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        limit, used = ("memory.limit_in_bytes", "total_rss") if controllers else ("memory.max", "anon")
        root = Path("/sys/fs/cgroup", controllers)
        for group in (Path(path), *Path(path).parents) if controllers in ("", "memory") else ():
            folder = root / group.relative_to("/")
            # A group without a limit has no such file, or the word "max" in it.
            with contextlib.suppress(OSError, ValueError):
                counts = dict(entry.split() for entry in _text_of(folder / "memory.stat").splitlines())
                yield int(_text_of(folder / limit)) - int(counts[used])


def _text_of(*paths: str | Path) -> str:
    return "".join(Path(path).read_text() for path in paths)
