"""The script's connections to its trainers, and what each of them holds. All that a trainer returns is JSON and raw tensors."""

import contextlib
import itertools
import sys
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from ..copies.checksums import Entry, checksum_of
from ..copies.modes import this_machine
from ..copies.wire import CPU, Attachment, Connection, Header, form_of
from ..doubts import Doubt
from ..exchange.gradients import Sums, read_pieces
from .link import Link

_CLOSE_SECONDS = 10.0
# These libraries of models take seconds to import, most of it in the module that is named here.
_SLOW_IMPORTS = ("torchvision.models", "timm.models", "transformers.modeling_utils", "diffusers.models.modeling_utils", "peft.peft_model")


class TrainerLostError(Exception):
    pass


@dataclass(eq=False)
class Request:
    trainer: "RemoteTrainer"
    id: int
    # The keys of the tensors whose values travel with it.
    updated: list[int]
    device: torch.device
    # Where the gradients go that the trainer sends for it.
    sums: Sums | None
    size: int = 0
    sent_at: float = field(default_factory=time.perf_counter)
    answered_at: float = 0.0
    reply: Header | None = None
    tensors: list[torch.Tensor] = field(default_factory=list)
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


def wait_for(request: Request, patience_seconds: float = float("inf")) -> Header:
    """Returns a trainer's reply. Raises `Doubt` for a failure, or `TrainerLostError` if it or a member of its chain is gone."""
    reply = request.wait(patience_seconds)
    if "isBroken" in reply:
        raise TrainerLostError
    if "doubt" in reply:
        raise Doubt(str(reply["doubt"]), bool(reply["mayPass"]))
    if "error" in reply or "unfit" in reply:
        raise Doubt(f"it fails on {request.trainer.name} ({reply.get('error') or reply['unfit']})")
    return reply


class RemoteTrainer:
    def __init__(self, connection: Connection, link: Link) -> None:
        self.link = link
        self.connection = connection
        self.id = self.name = self.host = self.machine = self.environment = ""
        self.has_gpu = self.is_lost = False
        # The numbers of its open connections to other trainers.
        self.edges: set[int] = set()
        # The modules that it cannot load, by key, and the code that it has of the others.
        self.unfit: set[int] = set()
        self.codes: dict[int, tuple[bytes, list[int]]] = {}
        # What the script no longer needs, which the next request says. Finalizers add to it.
        self.freed: list[tuple[str, int]] = []
        # The version and the memory of each tensor that it has. The version is 0 if its values may be torn.
        self._versions: dict[int, tuple[int, int]] = {}
        self._pending: dict[int, Request] = {}
        self._with_outputs: weakref.WeakValueDictionary[int, Request] = weakref.WeakValueDictionary()
        self._background: Request | None = None
        self._ids = itertools.count()

    def is_examining(self) -> bool:
        return self._background is not None and not self._background.done.is_set()

    def is_idle(self) -> bool:
        return not self._pending

    def traffic(self) -> int:
        return self.connection.bytes_sent + self.connection.bytes_received

    def lacking(self, weights: Sequence[tuple[torch.Tensor, Entry]]) -> list[tuple[torch.Tensor, Entry]]:
        return [(tensor, entry) for tensor, entry in weights if self._versions.get(entry.key) != (entry.version, entry.memory)]

    def request(
        self,
        header: Header,
        device: torch.device,
        tensors: Sequence[torch.Tensor] = (),
        blobs: Sequence[bytes] = (),
        weights: Sequence[tuple[torch.Tensor, Entry]] = (),
        in_background: bool = False,
        sums: Sums | None = None,
        is_relayed: bool = False,
    ) -> Request:
        """Sends a request with those of the `weights` that the trainer lacks.

        Args:
            in_background: Whether the script may change the weights meanwhile.
            is_relayed: Whether their values come from the trainer's predecessor instead.
        """
        changed = self.lacking(weights)
        # A trainer that still works on another request may be sending through the lane.
        route = header.get("route")
        by_lane = route is not None and route["up"] is None and route["hasLaneUp"] and self.is_idle()
        updates, attachments = [], []
        for tensor, entry in changed:
            has_moved = self._versions.get(entry.key, (0, 0))[1] != entry.memory
            updates.append((entry.key, isinstance(tensor, nn.Parameter), has_moved, form_of(tensor, device) if is_relayed else None))
            self._versions[entry.key] = entry.version, entry.memory
            attachments += [] if is_relayed else [Attachment(tensor, self._checking(entry) if in_background else None, by_lane)]
        request = Request(self, next(self._ids), [entry.key for _, entry in changed], device, sums)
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
        request.size = self.connection.send(message, device, [*tensors, *attachments], blobs)
        if self.is_lost:
            request.done.set()
        return request

    def announce_libraries(self) -> None:
        """Lets the trainer import those that the script has begun to import, before a module needs them. Any thread may call this."""
        if names := [name for name in _SLOW_IMPORTS if name.partition(".")[0] in sys.modules]:
            self.connection.send({"type": "import", "names": names}, CPU)

    def distrust(self, keys: Sequence[int]) -> None:
        """Sends these tensors again with the next request, because the script may have changed them while they were being sent."""
        for key in keys:
            if key in self._versions:
                self._versions[key] = 0, self._versions[key][1]

    def close(self) -> None:
        self.is_lost = True
        self.connection.close()
        for request in list(self._pending.values()):
            request.done.set()

    def forget(self) -> None:
        self.is_lost = True
        self.connection.forget()

    def receive_all(self, on_change: Callable[[], None]) -> None:
        """`on_change` is called when the trainer is ready, and when its edges change."""
        # A message that makes no sense ends the connection as a failure does, and the link says that the trainer is lost.
        with contextlib.suppress(Exception), contextlib.closing(self):
            introduction, hello = self.connection.receive(), self.connection.receive()
            self.id, self.name, self.host = introduction["trainer"], introduction["name"], introduction["host"]
            self.machine, self.has_gpu, self.environment = str(hello["machine"]), bool(hello["hasGpu"]), str(hello["environment"])
            self.announce_libraries()
            on_change()
            while True:
                header = self.connection.receive()
                if header["type"] == "edge":
                    (self.edges.add if header["isOpen"] else self.edges.discard)(int(header["edge"]))
                    on_change()
                elif header["type"] == "gradients":
                    self._receive_gradients(header)
                else:
                    self._receive(header)

    def _receive_gradients(self, header: Header) -> None:
        request = self._pending[header["id"]]
        assert request.sums is not None
        for piece in read_pieces(self.connection, header):
            request.sums.add(piece)
        if header["isLast"] and request.device.type == "cuda":
            # The script may use the sums on another stream.
            torch.cuda.current_stream(request.device).synchronize()

    def _receive(self, header: Header) -> None:
        tensors = self.connection.read_tensors(header)
        if header["type"] == "outputs":
            # The script may have dropped the call meanwhile.
            if (call := self._with_outputs.get(header["call"])) is not None:
                call.late_outputs.update(zip(map(int, header["places"]), tensors, strict=True))
            return
        request = self._pending[header["id"]]
        if "isBroken" in header:
            self.distrust(request.updated)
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
        """Those of one machine are adjacent, and those of this one come first."""
        ready = [trainer for trainer in self._all if trainer.environment and not trainer.is_lost]
        return sorted(ready, key=lambda trainer: (trainer.machine != this_machine(), trainer.host, trainer.name))

    def forget(self) -> None:
        for trainer in self._all:
            trainer.forget()

    def close(self) -> None:
        """Waits for the threads of all connections. One that is inside PyTorch when Python exits would abort the process."""
        for trainer in self._all:
            trainer.close()
        for thread in threading.enumerate():
            if thread.name in ("gradmesh sender", "gradmesh receiver", "gradmesh lane"):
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
