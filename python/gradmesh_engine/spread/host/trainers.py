"""The script's connections to its trainers, and what each of them holds. All that a trainer returns is JSON and raw tensors."""

import contextlib
import itertools
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from ..copies.checksums import Entry, checksum_of
from ..copies.wire import CPU, Attachment, Connection, Header, allocate
from .link import Link

_CLOSE_SECONDS = 10.0


class TrainerLostError(Exception):
    pass


@dataclass(eq=False)
class Request:
    trainer: "RemoteTrainer"
    id: int
    # The keys of the tensors whose values travel with it.
    updated: list[int]
    size: int = 0
    sent_at: float = field(default_factory=time.perf_counter)
    answered_at: float = 0.0
    reply: Header | None = None
    tensors: list[torch.Tensor] = field(default_factory=list)
    # The gradients that have arrived, with the places of their sources.
    gradients: list[tuple[int, torch.Tensor]] = field(default_factory=list)
    # The deferred outputs of a forward pass that have arrived since, by place.
    late_outputs: dict[int, torch.Tensor] = field(default_factory=dict)
    done: threading.Event = field(default_factory=threading.Event)

    def tensors_on(self, device: torch.device) -> list[torch.Tensor]:
        """Returns the tensors of the reply. Those that were on the trainer's device go to this one."""
        assert self.reply is not None
        return [tensor.to(device) if form[3] else tensor for tensor, form in zip(self.tensors, self.reply["forms"], strict=True)]

    def wait(self, patience_seconds: float = float("inf")) -> Header:
        """Returns the reply. The patience counts only while nothing moves on the connection."""
        traffic, since = self.trainer.traffic(), time.monotonic()
        while not self.done.wait(0.5):
            if self.trainer.traffic() != traffic or self.trainer.is_examining():
                traffic, since = self.trainer.traffic(), time.monotonic()
            if self.trainer.link.is_lost() or time.monotonic() - since > patience_seconds:
                self.trainer.close()
        if self.reply is None:
            raise TrainerLostError
        return self.reply


class RemoteTrainer:
    def __init__(self, connection: Connection, link: Link) -> None:
        self.link = link
        self.id = self.name = self.environment = ""
        self.is_lost = False
        # The modules that it cannot load, by key, and the code that it has of the others.
        self.unfit: set[int] = set()
        self.codes: dict[int, tuple[bytes, list[int]]] = {}
        # What the script no longer needs, which the next request says. Finalizers add to it.
        self.freed: list[tuple[str, int]] = []
        self._connection = connection
        # The version and the memory of each tensor that it has. The version is 0 if its values may be torn.
        self._versions: dict[int, tuple[int, int]] = {}
        self._pending: dict[int, Request] = {}
        self._with_outputs: weakref.WeakValueDictionary[int, Request] = weakref.WeakValueDictionary()
        self._background: Request | None = None
        self._ids = itertools.count()
        self._received = 0

    def is_examining(self) -> bool:
        return self._background is not None and not self._background.done.is_set()

    def traffic(self) -> int:
        return self._connection.bytes_sent + self._received

    def request(
        self,
        header: Header,
        device: torch.device,
        tensors: Sequence[torch.Tensor] = (),
        blobs: Sequence[bytes] = (),
        weights: Sequence[tuple[torch.Tensor, Entry]] = (),
        in_background: bool = False,
    ) -> Request:
        """Sends a request with those of the `weights` that the trainer lacks. In the background, the script may change them meanwhile."""
        changed = [(tensor, entry) for tensor, entry in weights if self._versions.get(entry.key) != (entry.version, entry.memory)]
        updates, attachments = [], []
        for tensor, entry in changed:
            updates.append((entry.key, isinstance(tensor, nn.Parameter), self._versions.get(entry.key, (0, 0))[1] != entry.memory))
            self._versions[entry.key] = entry.version, entry.memory
            attachments.append(Attachment(tensor, self._checking(entry) if in_background else None))
        request = Request(self, next(self._ids), [entry.key for _, entry in changed])
        freed = [self.freed.pop() for _ in range(len(self.freed))]
        for store, key in freed:
            if store in ("tensor", "module"):
                (self._versions if store == "tensor" else self.codes).pop(key, None)
        ordered = header.get("usedInOrder", ())
        in_order = sum(key in ordered for key in request.updated)
        self._pending[request.id] = request
        if header.get("deferred"):
            self._with_outputs[request.id] = request
        if in_background:
            self._background = request
        message = {**header, "id": request.id, "updates": updates, "freed": freed, "usedInOrder": in_order}
        request.size = self._connection.send(message, device, [*tensors, *attachments], blobs)
        if self.is_lost:
            request.done.set()
        return request

    def distrust(self, keys: Sequence[int]) -> None:
        """Sends these tensors again with the next request, because the script may have changed them while they were being sent."""
        for key in keys:
            if key in self._versions:
                self._versions[key] = 0, self._versions[key][1]

    def close(self) -> None:
        self.is_lost = True
        self._connection.close()
        for request in list(self._pending.values()):
            request.done.set()

    def forget(self) -> None:
        self._connection.forget()

    def receive_all(self, on_ready: Callable[[], None]) -> None:
        # A message that makes no sense ends the connection as a failure does, and the link says that the trainer is lost.
        with contextlib.suppress(Exception), contextlib.closing(self):
            introduction = self._connection.receive()
            self.id, self.name = introduction["trainer"], introduction["name"]
            self.environment = str(self._connection.receive()["environment"])
            on_ready()
            while True:
                self._receive()

    def _receive(self) -> None:
        header = self._connection.receive()
        tensors = []
        for form in header["forms"]:
            tensors.append(self._connection.read_into(allocate(form, CPU), form))
            self._received += tensors[-1].nbytes
        if header["type"] == "outputs":
            # The script may have dropped the call meanwhile.
            if (call := self._with_outputs.get(header["call"])) is not None:
                call.late_outputs.update(zip(map(int, header["places"]), tensors, strict=True))
            return
        request = self._pending[header["id"]]
        if header["type"] == "gradients":
            request.gradients += zip(map(int, header["places"]), tensors, strict=True)
            return
        request.reply, request.tensors, request.answered_at = header, tensors, time.perf_counter()
        del self._pending[request.id]
        request.done.set()

    def _checking(self, entry: Entry) -> Callable[[torch.Tensor], None]:
        expected: Any = entry.checksum
        return lambda sent: None if torch.equal(checksum_of(sent), expected) else self.distrust([entry.key])


class Trainers:
    """Accepts the trainers that the link connects."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._all: list[RemoteTrainer] = []
        threading.Thread(target=self._accept_all, name="gradmesh listener", daemon=True).start()

    def live(self) -> list[RemoteTrainer]:
        return sorted((trainer for trainer in self._all if trainer.environment and not trainer.is_lost), key=lambda trainer: trainer.name)

    def forget(self) -> None:
        for trainer in self._all:
            trainer.forget()

    def close(self) -> None:
        """Waits for the threads of all connections. One that is inside PyTorch when Python exits would abort the process."""
        for trainer in self._all:
            trainer.close()
        for thread in threading.enumerate():
            if thread.name in ("gradmesh sender", "gradmesh receiver"):
                thread.join(_CLOSE_SECONDS)

    def _accept_all(self) -> None:
        def announce() -> None:
            with self._link.changed:
                self._link.changed.notify_all()

        # The listener closes with the link.
        with contextlib.suppress(OSError):
            while True:
                trainer = RemoteTrainer(Connection(self._link.listener.accept()), self._link)
                self._all = [*(other for other in self._all if not other.is_lost), trainer]
                threading.Thread(target=trainer.receive_all, args=(announce,), name="gradmesh receiver", daemon=True).start()
