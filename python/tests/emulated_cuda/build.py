"""Compiles device.cc for the PyTorch of this interpreter."""

import fcntl
import hashlib
import importlib.util
import os
import shutil
import subprocess
import sys
from pathlib import Path

_SOURCE = Path(__file__).resolve().with_name("device.cc")
_CACHE = _SOURCE.parents[3] / "build" / "emulated-cuda"


class UnavailableError(Exception):
    """This machine or this PyTorch cannot have emulated GPUs."""


def torch_folder() -> Path:
    spec = importlib.util.find_spec("torch")
    if spec is None or spec.origin is None:
        raise UnavailableError("emulated GPUs need PyTorch")
    return Path(spec.origin).parent


def torch_prefix() -> Path:
    """Returns the parent of PyTorch's `include` and `lib`, which is the package for pip and the environment for conda."""
    return (torch_folder() / "lib" / "libc10.so").resolve().parents[1]


def _find_compiler() -> str:
    if sys.platform != "linux":
        raise UnavailableError("emulated GPUs need Linux")
    libraries = torch_prefix() / "lib"
    if (libraries / "libc10_cuda.so").exists() or (libraries / "libc10_hip.so").exists():
        raise UnavailableError("emulated GPUs need a CPU build of PyTorch")
    if not (torch_prefix() / "include" / "ATen").is_dir():
        raise UnavailableError("emulated GPUs need PyTorch's C++ headers")
    name = os.environ.get("CXX", "g++")
    compiler = shutil.which(name)
    if compiler is None:
        raise UnavailableError(f"emulated GPUs need the compiler {name}")
    return compiler


def build_library() -> Path:
    """Returns the path of the device's shared library, and compiles it unless build/ has it for this source and this PyTorch.

    Raises:
        UnavailableError: Something that the device needs is missing.
        subprocess.CalledProcessError: The compiler has failed, which is a fault of device.cc.
    """
    compiler = _find_compiler()
    prefix = torch_prefix()
    version = (torch_folder() / "version.py").read_bytes()
    # The library refers to PyTorch's libraries by their path.
    digest = hashlib.sha256(_SOURCE.read_bytes() + version + bytes(prefix)).hexdigest()
    library = _CACHE / f"device-{digest[:16]}.so"
    _CACHE.mkdir(parents=True, exist_ok=True)
    with open(_CACHE / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            unfinished = library.with_suffix(".tmp")
            subprocess.run([compiler, str(_SOURCE), "-o", str(unfinished), *_compiler_flags(prefix)], check=True)
            unfinished.replace(library)
    return library


def _compiler_flags(prefix: Path) -> list[str]:
    flags = ["-std=c++23", "-O1", "-shared", "-fPIC", "-isystem", f"{prefix}/include"]
    flags += [f"-L{prefix}/lib", f"-Wl,-rpath,{prefix}/lib", "-ltorch_cpu", "-lc10"]
    if (prefix / "lib" / "libglog.so").exists():
        flags.append("-lglog")
    return flags
