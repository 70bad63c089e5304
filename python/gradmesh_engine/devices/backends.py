"""Forms groups of NCCL or Gloo. Neither encrypts its traffic, so they stay on this machine unless the node has a trusted network."""

import contextlib
import json
import os
import re
import socket
import threading
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

import torch
import torch.cuda.nccl
import torch.distributed as dist

from ..compat.torch import gloo_on

# training/platform/trusted-network.ts sets this variable, together with those that name the network to NCCL.
ADDRESS_VARIABLE = "GRADMESH_TRUSTED_ADDRESS"
POLL = timedelta(milliseconds=50)
_LOOPBACK = "127.0.0.1"
# PyTorch would end the process when NCCL loses a connection, and the trainer's state with it. The group is aborted instead.
WITHOUT_TEARDOWN = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "0", "TORCH_NCCL_ENABLE_MONITORING": "0", "TORCH_NCCL_DUMP_ON_TIMEOUT": "0"}
_DEFAULTS = {
    # NCCL otherwise connects each algorithm on its first use, and allocates for it while a backward pass fills the GPU.
    "NCCL_RUNTIME_CONNECT": "0",
    # After an error, PyTorch's watchdog sleeps four times this long. The default of 15 s would outlast the limit for an abort.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "250",
}
# With NVLS, these two collectives misplace the shares unless the ranks follow the order of the GPUs, which a shard that has moved cannot:
# https://github.com/NVIDIA/nccl/issues/1906. NCCL reads this syntax from version 2.24 on.
_ORDERED_ALGORITHMS = "allgather:^NVLS;reducescatter:^NVLS"


def own_address(spans_nodes: bool) -> str:
    """Returns the address on which this member of a group listens."""
    return os.environ[ADDRESS_VARIABLE] if spans_nodes else _LOOPBACK


def listen(spans_nodes: bool) -> socket.socket:
    """Returns a socket that listens on a free port of `own_address`."""
    address = own_address(spans_nodes)
    return socket.create_server((address, 0), family=socket.AF_INET6 if ":" in address else socket.AF_INET)


class Rendezvous:
    """The store through which the members of a group find each other without a shared file. It lasts as long as this object.

    Attributes:
        invitation: What the members pass to `open_backend` or `store_at`.
    """

    def __init__(self, spans_nodes: bool = True) -> None:
        # The store would listen on all networks if it opened its socket itself.
        listener = listen(spans_nodes)
        host, port = listener.getsockname()[:2]
        self._store = dist.TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach())  # type: ignore[attr-defined]
        self.invitation = json.dumps([host, port])


def store_at(invitation: str, timeout: timedelta) -> Any:
    """Connects to the store of a `Rendezvous`."""
    return dist.TCPStore(*json.loads(invitation), is_master=False, timeout=timeout)  # type: ignore[attr-defined,misc]


def open_backend(meeting: str, rank: int, size: int, device: torch.device, timeout: timedelta, spans_nodes: bool = False) -> Any:
    """Forms a group of NCCL or Gloo.

    Args:
        meeting: The path of a file that all members use, or with `spans_nodes` the invitation of a `Rendezvous`.
    """
    if spans_nodes:
        store = store_at(meeting, timeout)
    else:
        store = dist.FileStore(meeting, size)  # type: ignore[attr-defined]
        store.set_timeout(timeout)
    return backend_on(store, rank, size, device, timeout, spans_nodes)


def backend_on(store: Any, rank: int, size: int, device: torch.device, timeout: timedelta, spans_nodes: bool = False) -> Any:
    """Forms a group of NCCL or Gloo whose members share a store."""
    if library_for(device) == "gloo":
        return gloo_on(own_address(spans_nodes), store, rank, size, timeout)
    # NCCL reads its variables once, so on a node with a trusted network all groups use that.
    os.environ.update(WITHOUT_TEARDOWN if ADDRESS_VARIABLE in os.environ else {"NCCL_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"})
    for name, value in _DEFAULTS.items():
        os.environ.setdefault(name, value)
    if torch.version.hip is None and torch.cuda.nccl.version()[:2] >= (2, 24):
        os.environ.setdefault("NCCL_ALGO", _ORDERED_ALGORITHMS)
    # NCCL allocates outside of PyTorch's cache, which may hold all of the GPU's memory.
    torch.cuda.empty_cache()
    return dist.ProcessGroupNCCL(store, rank, size, dist.ProcessGroupNCCL.Options())


def library_for(device: torch.device) -> str:
    name = "nccl" if device.type == "cuda" else "gloo"
    if not (dist.is_available() and dist.is_backend_available(name)):
        raise RuntimeError(f"PyTorch {torch.__version__} was built without {name}")
    return name


def reason_of(error: BaseException) -> str:
    """Returns one line. PyTorch puts NCCL's own reason at the end of its message, where a limit on the length would cut it off."""
    summary, _, last_error = str(error).partition("Last error:")
    first_line = re.sub(r"^NCCL error in: \S+ ", "", summary.strip().partition("\n")[0]) or type(error).__name__
    cause = " ".join(last_error.partition("Exception raised from")[0].split())
    return f"{cause} ({first_line})" if cause else first_line


def form_group(open_group: Callable[[], Any], device: torch.device, check: Callable[[], None]) -> Any:
    """Returns a group once it has finished a sum. If `check` raises meanwhile, the group is aborted as soon as that is possible."""
    connected: Future[Any] = Future()

    def connect() -> Any:
        backend = open_group()
        # The members' default types may differ.
        probe = torch.zeros(1, dtype=torch.float32, device=device)
        # NCCL connects while it queues its first collective, and cannot be aborted until then.
        work = backend.allreduce([probe])
        connected.set_result(backend)
        work.wait()
        # With NCCL, only the stream has waited so far.
        probe.item()
        return backend

    try:
        return _in_thread(connect, check)
    except BaseException:
        connected.add_done_callback(lambda done: discard(done.result(), device))
        raise


def _in_thread[Result](connect: Callable[[], Result], check: Callable[[], None]) -> Result:
    """Runs a function that waits for other members and cannot be interrupted. If `check` raises meanwhile, its thread is left behind."""
    outcome: Future[Result] = Future()

    def run() -> None:
        try:
            outcome.set_result(connect())
        except BaseException as error:
            outcome.set_exception(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    while not outcome.done():
        thread.join(POLL.total_seconds())
        check()
    return outcome.result()


def wait_for(work: Any, device: torch.device, gives_up: Callable[[], bool]) -> None:
    """Waits for a collective. With NCCL, only the current stream waits."""
    while device.type != "cuda" and not work.is_completed():
        if gives_up():
            return
        # It raises an error when the time is up. The call below raises a real one again.
        with contextlib.suppress(RuntimeError):
            work.wait(POLL)
    work.wait()


def discard(backend: Any, device: torch.device) -> None:
    """Ends a group without waiting for its other members, as an orderly shutdown would."""
    if device.type == "cuda":
        backend.abort()
    release(backend)


def release(backend: Any) -> None:
    """Gloo cannot be aborted, and its destructor waits for pending work. So another thread holds the last reference."""
    timer = threading.Timer(1, [backend].clear)
    timer.daemon = True
    timer.start()
