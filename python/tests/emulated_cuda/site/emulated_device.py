"""Supplies the functions of `torch._C` that a CUDA build has, so that PyTorch's own `torch.cuda` runs on device.cc."""

import atexit
import ctypes
import enum
import json
import os
import posix
import sys
import threading
import types
from typing import Any

_FOLDER = os.path.dirname(os.path.abspath(__file__))
_CAPACITY = int(os.environ["EMULATED_MIB"]) << 20
_LOG = os.environ["EMULATED_LOG"]
_Listener = ctypes.CFUNCTYPE(None, ctypes.c_char_p, ctypes.c_int64, ctypes.c_char_p)
# The descriptor of the log by process id, because a forked process gets its own.
_files: dict[int, int] = {}

# It is cleared while a kernel never ends, so that the host's next wait for the device hangs.
is_responsive = threading.Event()
is_responsive.set()


def _visible_gpus() -> list[int]:
    uuids = [f"GPU-00000000-0000-0000-0000-00000000000{index}" for index in range(int(os.environ["EMULATED_GPUS"]))]
    if "CUDA_VISIBLE_DEVICES" not in os.environ:
        return list(range(len(uuids)))
    numbers = {name: index for index, uuid in enumerate(uuids) for name in (uuid, str(index))}
    return [numbers[entry] for entry in os.environ["CUDA_VISIBLE_DEVICES"].split(",") if entry in numbers]


gpus = _visible_gpus()


def log(kind: str, amount: int = 0, detail: str = "") -> None:
    """Appends an event to this process's file, with the innermost line of Python outside of PyTorch."""
    frame = sys._getframe(1)
    while frame is not None and ("/torch/" in frame.f_code.co_filename or frame.f_code.co_filename.startswith(_FOLDER)):
        frame = frame.f_back
    line = ""
    if frame is not None:
        folder, file = os.path.split(frame.f_code.co_filename)
        line = f"{os.path.basename(folder)}/{file}:{frame.f_lineno}"
    if os.getpid() not in _files:
        name = f"gpu{''.join(map(str, gpus))}-{os.getpid()}.jsonl"
        # With `os.open`, a follower's log would stay private.
        _files[os.getpid()] = posix.open(os.path.join(_LOG, name), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    os.write(_files[os.getpid()], json.dumps([kind, amount, detail, line, threading.current_thread().name]).encode() + b"\n")


def mark_step(*_: Any) -> None:
    """Ends a step in the log. A `torch.optim` optimizer does that by itself, and other code calls `torch.cuda.nvtx.mark`."""
    log("step", library.emulated_bytes(0, 1))


@_Listener
def _listener(kind: bytes, amount: int, detail: bytes) -> None:
    log(kind.decode(), amount, detail.decode())
    if kind == b"race":
        print(f"emulated CUDA: {detail.decode()}", file=sys.stderr)
    if kind == b"sync":
        is_responsive.wait()


def before_torch(folder: str) -> None:
    """PyTorch looks for CUDA's hooks only once, so they are registered before its Python module starts."""
    global library
    ctypes.CDLL(os.path.join(folder, "lib/libtorch_global_deps.so"), ctypes.RTLD_GLOBAL)
    library = ctypes.CDLL(os.environ["EMULATED_LIBRARY"])
    library.emulated_bytes.restype = ctypes.c_int64
    library.emulated_host_address.restype = ctypes.c_void_p
    library.emulated_start(len(gpus), ctypes.c_int64(_CAPACITY))
    library.emulated_listen(_listener)
    atexit.register(library.emulated_listen, None)


def before_streams() -> None:
    """`torch.cuda` imports its streams before it looks for any of these functions."""
    import torch

    native = torch._C

    class StreamBase(native.Stream):
        cuda_stream = property(lambda self: self.stream_id)

    class EventBase(native.Event):
        def __new__(cls, external: bool = False, **settings: Any) -> EventBase:
            return super().__new__(cls, **settings)

    def initialize() -> None:
        if not gpus:
            raise RuntimeError("No CUDA GPUs are available")
        torch.cuda.default_generators = tuple(torch.Generator() for _ in gpus)
        for generator in torch.cuda.default_generators:
            # Unlike the CPU's, a GPU's generator starts from a random seed.
            generator.seed()
            library.emulated_add_generator(ctypes.c_void_p(generator._cdata))

    def current_stream(device: int) -> tuple[int, int, int]:
        stream = native._accelerator_getStream(device)
        return stream.stream_id, stream.device_index, stream.device_type

    def exchange_device(device: int) -> int:
        if device < 0:
            return -1
        before = native._accelerator_getDeviceIndex()
        native._accelerator_setDeviceIndex(device)
        return before

    def memory_stats(device: int) -> dict[str, Any]:
        sizes = {"all": {"current": library.emulated_bytes(device, 0), "peak": library.emulated_bytes(device, 1)}}
        return {"allocated_bytes": sizes, "reserved_bytes": sizes}

    error = enum.IntEnum("cudaError", {"success": 0, "alreadyRegistered": 712, "notRegistered": 713})
    runtime = types.SimpleNamespace(
        cudaError=error,
        cudaGetErrorString=lambda code: code.name,
        cudaHostRegister=lambda address, size, _: error(library.emulated_register(ctypes.c_void_p(address), ctypes.c_int64(size))),
        cudaHostUnregister=lambda address: error(library.emulated_unregister(ctypes.c_void_p(address))),
        cudaMemGetInfo=lambda device: (_CAPACITY - library.emulated_bytes(device, 0), _CAPACITY),
    )
    functions = {
        "init": initialize,
        "getDeviceCount": lambda: len(gpus),
        "getArchFlags": lambda: "sm_90",
        "isInBadFork": lambda: bool(library.emulated_is_bad_fork()),
        "getDevice": native._accelerator_getDeviceIndex,
        "setDevice": native._accelerator_setDeviceIndex,
        "exchangeDevice": exchange_device,
        "maybeExchangeDevice": exchange_device,
        "getCurrentStream": current_stream,
        "getCurrentRawStream": lambda device: current_stream(device)[0],
        "getDefaultStream": lambda device: (0, device, 1),
        "setStream": lambda **stream: native._accelerator_setStream(native.Stream(**stream)),
        "synchronize": lambda: native._accelerator_synchronizeDevice(native._accelerator_getDeviceIndex()),
        "hasPrimaryContext": lambda _: torch.cuda.is_initialized(),
        "emptyCache": lambda: log("empty_cache"),
        "memoryStats": memory_stats,
        "resetPeakMemoryStats": lambda device: library.emulated_reset_peak(device),
    }
    for name, function in functions.items():
        setattr(native, f"_cuda_{name}", function)
    native._CudaStreamBase, native._CudaEventBase, native._cudart = StreamBase, EventBase, runtime


def after_torch() -> None:
    import emulated_nccl
    import torch
    from torch.optim.optimizer import register_optimizer_step_post_hook

    torch.version.cuda, torch._C._has_cuda = "12.8", True
    torch.cuda._device_count_nvml = lambda: len(gpus)
    torch.cuda._get_device_properties = lambda device: types.SimpleNamespace(
        name="Emulated GPU", major=9, minor=0, total_memory=_CAPACITY, multi_processor_count=132, uuid=gpus[device]
    )
    torch.cuda.graphs._cuda_isCurrentStreamCapturing = lambda: False
    torch.cuda.nvtx.mark = mark_step
    register_optimizer_step_post_hook(mark_step)
    _add_storage_methods(torch)
    _add_copies_between_gpus(torch)
    emulated_nccl.install()


def _add_copies_between_gpus(torch: types.ModuleType) -> None:
    """`nn.DataParallel` needs these."""

    def scatter(tensor: Any, devices: list[int], _sizes: Any, dim: int, _streams: Any) -> list[Any]:
        return [chunk.to(f"cuda:{device}") for chunk, device in zip(tensor.chunk(len(devices), dim), devices, strict=False)]

    def broadcast(tensors: list[Any], devices: list[int], _size: int) -> list[list[Any]]:
        return [[tensor.to(f"cuda:{device}") for tensor in tensors] for device in devices]

    torch._C._scatter, torch._C._broadcast_coalesced = scatter, broadcast
    torch._C._gather = lambda tensors, dim, device: torch.cat([tensor.to(f"cuda:{device}") for tensor in tensors], dim)


def _add_storage_methods(torch: types.ModuleType) -> None:
    """A CPU build compiles CUDA out of these two methods."""
    base = torch._C.StorageBase

    def new(cls: type, *args: Any, device: Any = None, **kwargs: Any) -> Any:
        if device is None:
            return base.__new__(cls, *args, **kwargs)
        if torch.device(device).type != "cuda":
            return base.__new__(cls, *args, device=device, **kwargs)
        return torch.empty(args[0] if args else 0, dtype=torch.uint8, device=device).untyped_storage()

    def resize(storage: Any, size: int) -> Any:
        if storage.device.type != "cuda":
            return base.resize_(storage, size)
        other = torch.empty(size, dtype=torch.uint8, device=storage.device)
        kept = min(size, storage.nbytes())
        if kept > 0:
            other[:kept] = other.new_empty(0).set_(storage)[:kept]
        library.emulated_swap_memory(ctypes.c_void_p(storage._cdata), ctypes.c_void_p(other.untyped_storage()._cdata))
        return storage

    torch.UntypedStorage.__new__, torch.UntypedStorage.resize_ = new, resize
