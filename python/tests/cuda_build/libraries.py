"""Generates stand-ins for NVIDIA's libraries, on which PyTorch's real CUDA build loads and runs without a GPU. No kernel computes."""

import re
import subprocess
from pathlib import Path

_HEAD = """#include <stdlib.h>
#include <string.h>
static long nothing() { return 0; }
static long active(long device, int* flags, int* is_active) { *flags = 0; *is_active = 1; return 0; }
static long context(long* handle) { *handle = 1; return 0; }
"""
_ALLOCATE = "*(void**)a = aligned_alloc(512, (b + 511) / 512 * 512);"
_COPY = "memmove((void*)a, (void*)b, c);"
# The arguments of a function are a, b, c, d and e. Any other function only reports success.
_BODIES = {
    "cudaGetDeviceCount": "*(int*)a = 1;",
    "cudaGetDevice": "*(int*)a = 0;",
    "cudaDriverGetVersion": "*(int*)a = 13020;",
    "cudaRuntimeGetVersion": "*(int*)a = 13020;",
    # The offsets are those of cudaDeviceProp: the limits, the memory, the warp size and the compute capability.
    "cudaGetDeviceProperties": 'memset((void*)a, 0, 304); strcpy((char*)a, "Stand-in"); for (int i = 76; i < 200; i++) ((int*)a)[i] = 1024;'
    "((long*)a)[36] = 80L << 30; ((long*)a)[37] = 49152; ((int*)a)[77] = 32; ((int*)a)[90] = 9; ((int*)a)[91] = 0;",
    "cudaDeviceGetAttribute": "*(int*)a = 1;",
    "cudaMemGetInfo": "*(long*)a = *(long*)b = 80L << 30;",
    "cudaMalloc": _ALLOCATE,
    "cudaHostAlloc": _ALLOCATE,
    "cudaMallocHost": _ALLOCATE,
    "cudaMemcpy": _COPY,
    "cudaMemcpyAsync": _COPY,
    "cudaDeviceGetStreamPriorityRange": "*(int*)a = 0; *(int*)b = -5;",
    "cudaStreamIsCapturing": "*(int*)b = 0;",
    "cudaStreamGetCaptureInfo": "*(int*)b = 0;",
    "cudaPointerGetAttributes": "memset((void*)a, 0, 24);",
    "cudaGetDriverEntryPointByVersion": '*(void**)b = strstr((char*)a, "PrimaryCtxGetState") ? (void*)active'
    ' : strstr((char*)a, "CtxGetCurrent") ? (void*)context : (void*)nothing; if (e) *(int*)e = 0;',
    "cudaGetErrorString": 'return (long)"stand-in";',
    "ncclGetErrorString": 'return (long)"stand-in";',
    "ncclGetLastError": 'return (long)"";',
    "__cudaRegisterFatBinary": "return (long)calloc(1, 64);",
    "ncclGetVersion": "*(int*)a = 23203;",
    "ncclCommGetAsyncError": "*(int*)b = 0;",
    "ncclCommCount": "*(int*)b = 2;",
    "ncclCommUserRank": "*(int*)b = 0;",
    "cuDevicePrimaryCtxGetState": "return active(a, (int*)b, (int*)c);",
    "cuCtxGetCurrent": "return context((long*)a);",
}
# The libraries whose symbols have no version that names their file, by the prefix of those symbols.
_FILES = {"nccl": "libnccl.so.2", "cuFile": "libcufile.so.0", "cusparseLt": "libcusparseLt.so.0", "nvshmem": "libnvshmem_host.so.3"}


def write_libraries(torch_folder: Path, folder: Path) -> list[Path]:
    """Writes a library for each of NVIDIA's that PyTorch links to, and returns their paths."""
    for file, (functions, version) in _needed_by(torch_folder).items():
        bodies = {
            name: _BODIES.get(name, "*(void**)a = malloc(64);" if re.search("Create|CommInitRank", name) else "") for name in functions
        }
        lines = [f"long {name}(long a, long b, long c, long d, long e) {{ {body} return 0; }}" for name, body in bodies.items()]
        (folder / "source.c").write_text("\n".join([_HEAD, *lines]))
        (folder / "versions").write_text(f"{version} {{ global: *; }};")
        linking = f"-Wl,-soname,{file},--version-script=versions"
        subprocess.run(["gcc", "-w", "-shared", "-fPIC", "source.c", linking, "-o", file], cwd=folder, check=True)
    return sorted(folder.glob("lib*.so.*"))


def _needed_by(torch_folder: Path) -> dict[str, tuple[set[str], str]]:
    """Returns the functions of each library, and the version of their symbols."""
    libraries = {"libcuda.so.1": ({"cuInit", "cuDevicePrimaryCtxGetState", "cuCtxGetCurrent"}, "")}
    for path in (torch_folder / "lib").glob("lib*.so"):
        if "linalg" in path.name or "nvrtc" in path.name:
            continue
        symbols = subprocess.check_output(["nm", "--dynamic", "--undefined-only", path], text=True)
        for name, version in re.findall(r"U (\w+)(?:@+(\S+))?", symbols):
            by_prefix = next((file for prefix, file in _FILES.items() if name.startswith(prefix) or version == prefix.upper()), None)
            if file := version if version.startswith(("libcu", "libnv")) else by_prefix:
                functions, known = libraries.get(file, (set(), ""))
                libraries[file] = (functions | {name}, known or version)
    return libraries
