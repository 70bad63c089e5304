"""A stand-in for CUDA's streams, events and pinned memory, under which the engine's code for GPUs runs on the device `cpu`.

Kernels run at once. An asynchronous copy runs as late as CUDA allows: when something waits for it. Until then its target holds old values,
so code that forgets to wait gets wrong results. Memory counts as the device's if the engine has uploaded to it or has computed it from such
memory, and every call that would make the launching thread wait for the device is recorded.
"""

import contextlib
import threading
from types import SimpleNamespace
from unittest import mock

import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves

from gradmesh_engine.devices import transfers

aten = torch.ops.aten
WAITING = {aten._local_scalar_dense.default, aten.nonzero.default, aten.equal.default, aten.masked_select.default}


class Memory:
    """A set of storages."""

    def __init__(self):
        self._storages = set()

    def add(self, tensor):
        self._storages.add(StorageWeakRef(tensor.untyped_storage()))
        return tensor

    def __contains__(self, tensor):
        return StorageWeakRef(tensor.untyped_storage()) in self._storages


class FakeCuda(TorchDispatchMode):
    """Enter it before a trainer is created, and call `adopt` afterwards."""

    def __init__(self, pin_error=0):
        super().__init__()
        # Entries are (what, detail, the thread's name).
        self.log = []
        self.on_device, self.on_host, self.pinned = Memory(), Memory(), Memory()
        self.registered = []
        # While this is clear, the device has finished nothing, so that threads which wait for an event block.
        self.running = threading.Event()
        self.running.set()
        self.main = Stream(self)
        self.kept_for = {}
        self._pin_error = pin_error
        self._local = threading.local()
        self._patches = contextlib.ExitStack()

    def __enter__(self):
        def allocator(allocate):
            def allocate_anywhere(*args, pin_memory=False, **options):
                tensor = allocate(*args, **options)
                if pin_memory:
                    self.pinned.add(self.on_host.add(tensor))
                elif isinstance(options.get("device"), torch.device):
                    self.on_device.add(tensor)
                return tensor

            return allocate_anywhere

        copy = torch.Tensor.copy_

        def copy_later(target, source, non_blocking=False):
            if not non_blocking:
                return copy(target, source)
            is_upload = target in self.on_device
            assert self.is_pinned(source if is_upload else target), "an asynchronous copy needs pinned memory"
            self.note("upload" if is_upload else "download", SimpleNamespace(size=source.numel(), stream=self.current))
            if is_upload:
                with _disable_current_modes():
                    target.fill_(1)
            self.current.enqueue(lambda: copy(target.data, source), is_upload)
            return target

        def keep_for(tensor, stream):
            self.kept_for[tensor.data_ptr()] = stream

        for owner, name, value in [
            (transfers, "has_streams", lambda _device: True),
            (torch.cuda, "Stream", lambda _device=None: Stream(self)),
            (torch.cuda, "Event", lambda blocking=False: Event(self)),
            (torch.cuda, "stream", self.using),
            (torch.cuda, "current_stream", lambda _device=None: self.current),
            (torch.cuda, "cudart", lambda: SimpleNamespace(cudaHostRegister=self._register, cudaHostUnregister=self._unregister)),
            (torch.cuda, "check_error", self._check),
            (torch.Tensor, "copy_", copy_later),
            (torch.Tensor, "is_pinned", lambda tensor: self.is_pinned(tensor)),
            (torch.Tensor, "record_stream", keep_for),
            *[(torch, name, allocator(getattr(torch, name))) for name in ("empty", "empty_like", "empty_strided", "zeros", "zeros_like")],
        ]:
            self._patches.enter_context(mock.patch.object(owner, name, value))
        return super().__enter__()

    def __exit__(self, *error):
        self.running.set()
        self._patches.close()
        return super().__exit__(*error)

    def adopt(self, trainer):
        """Declares a trainer's arenas to be on the host and its module's buffers on the device, and records its notices."""
        for arena in trainer.session._training._host.values():
            self.on_host.add(arena)
        for buffer in trainer.session._runner.model.buffers():
            self.on_device.add(buffer)
        notify = trainer.notify
        trainer.notify = lambda method, argument: (self.note(method, argument), notify(method, argument))
        return trainer

    @property
    def current(self):
        return getattr(self._local, "stream", self.main)

    @contextlib.contextmanager
    def using(self, stream):
        before, self._local.stream = self.current, stream
        try:
            yield
        finally:
            self._local.stream = before

    def note(self, what, detail=None):
        self.log.append((what, detail, threading.current_thread().name))

    def details(self, what):
        return [detail for kind, detail, _ in self.log if kind == what]

    def is_pinned(self, tensor):
        return tensor in self.pinned or any(start <= tensor.data_ptr() < start + size for start, size in self.registered)

    def _register(self, address, size, _flags):
        assert all(address + size <= start or start + length <= address for start, length in self.registered), "ranges do not overlap"
        self.registered.append((address, size))
        return self._pin_error

    def _check(self, error):
        assert error == 0

    def _unregister(self, address):
        self.registered.remove(next(entry for entry in self.registered if entry[0] == address))
        return 0

    def __torch_dispatch__(self, function, _types, args=(), kwargs=None):
        tensors = [value for value in tree_leaves((args, kwargs)) if isinstance(value, torch.Tensor) and value.layout == torch.strided]
        on_device = any(tensor in self.on_device for tensor in tensors)
        on_host = any(tensor in self.on_host for tensor in tensors)
        is_copy = function is aten.copy_.default
        if function.overloadpacket in (aten.empty_like, aten.zeros_like):
            on_device = on_device and not self.is_pinned(args[0])
            on_host = False
        assert is_copy or not (on_device and on_host), f"{function} mixes tensors of the host and the device"
        if on_device:
            has_mask = function is aten.index.Tensor and any(index is not None and index.dtype == torch.bool for index in args[1])
            if function in WAITING or has_mask or (is_copy and not all(tensor in self.on_device for tensor in tensors)):
                self.note("wait", str(function))
        result = function(*args, **kwargs or {})
        for tensor in [] if is_copy else tree_leaves(result):
            if isinstance(tensor, torch.Tensor) and tensor.layout == torch.strided and (on_device or on_host):
                (self.on_device if on_device else self.on_host).add(tensor)
        return result


class Stream:
    def __init__(self, cuda):
        self._cuda = cuda
        self._copies = []
        self._done = 0
        self._lock = threading.RLock()
        # The streams that this one has waited for since its last event.
        self.awaited = set()

    def enqueue(self, copy, is_upload):
        assert is_upload or self._cuda.main in self.awaited, "a download waits for the kernels that compute its source"
        if not is_upload:
            self._cuda.note("awaited", set(self.awaited))
        self._copies.append(copy)
        if self is self._cuda.main:
            self.finish(len(self._copies))

    def finish(self, count):
        with self._lock, _disable_current_modes(), torch.no_grad():
            while self._done < count:
                self._copies[self._done]()
                self._done += 1

    def record_event(self, event=None):
        event = event or Event(self._cuda)
        event.stream, event.count = self, len(self._copies)
        self.awaited.clear()
        return event

    def wait_event(self, event):
        event.stream.finish(event.count)

    def wait_stream(self, other):
        self.awaited.add(other)


class Event:
    def __init__(self, cuda):
        self._cuda = cuda

    def record(self):
        self._cuda.current.record_event(self)

    def synchronize(self):
        self._cuda.note("synchronize")
        assert self._cuda.running.wait(60), "the backward pass ends without waiting for a download"
        self.stream.finish(self.count)
