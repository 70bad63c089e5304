"""The script's connections to its trainers, and what each of them holds. All that a trainer returns is JSON and raw tensors."""

import contextlib
import itertools
import math
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from .. import messages
from ..checks.trace import Summary
from ..copies.buckets import checksum_of, pieces_of
from ..copies.modes import this_machine
from ..copies.streams import mark, synchronize, wait_for_mark
from ..copies.wire import CPU, SMALL_BYTES, Connection, Frame, Packet
from ..doubts import Doubt
from ..exchange.gradients import Piece
from ..exchange.sums import SumsLine
from ..messages import Failure, Freed, Reply, Route, Task
from .link import Link
from .shards import Shard
from .weights import Load

_CLOSE_SECONDS = 10.0
_MEASURED_BYTES = 2**20
# These libraries of models take seconds to import, most of it in the module that is named here.
_SLOW_IMPORTS = ("torchvision.models", "timm.models", "transformers.modeling_utils", "diffusers.models.modeling_utils", "peft.peft_model")
# Gradients that the script's backward pass has not reached may take this much, beside a few pieces. The rest waits on the trainer.
_WINDOW_BYTES, _WINDOW_PIECES = 16 * 2**20, 2


class TrainerLostError(Exception):
    pass


class Arrival(NamedTuple):
    piece: Piece
    # The event after which a GPU has its values.
    ready: Any


@dataclass(eq=False)
class Request:
    trainer: RemoteTrainer
    id: int
    # The buckets whose values travel with it.
    updated: list[int]
    device: torch.device
    size: int = 0
    sent_at: float = field(default_factory=time.perf_counter)
    answered_at: float = 0.0
    # How long its gradients have waited for the script's own backward pass, which is no cost of the link.
    held_seconds: float = 0.0
    is_done: bool = False
    reply: Reply | None = None
    tensors: list[torch.Tensor] = field(default_factory=list)
    # The gradients that the trainer has sent for it, by bucket, until someone takes them.
    gradients: dict[int, list[Arrival]] = field(default_factory=dict)

    def failure(self) -> Failure | None:
        return self.reply.result if self.reply is not None and isinstance(self.reply.result, Failure) else None

    def wait(self, patience_seconds: float = float("inf"), until: Callable[[], Any] = bool) -> None:
        """Returns when it is answered, its trainer is lost, or `until` holds. The patience counts only while nothing moves."""
        goes_on = self.patience(patience_seconds)
        while not self.trainer.waiting.wait_for(lambda: self.is_done or until(), 0.5):
            goes_on()

    def patience(self, seconds: float) -> Callable[[], bool]:
        """Returns a function that says whether an answer may still come. It gives up a trainer that has hung."""
        trainer = self.trainer
        traffic, since = trainer.traffic(), time.monotonic()

        def goes_on() -> bool:
            nonlocal traffic, since
            if trainer.traffic() != traffic or trainer.is_examining():
                traffic, since = trainer.traffic(), time.monotonic()
            if trainer.link.is_lost() or time.monotonic() - since > seconds:
                trainer.close()
            return not self.is_done

        return goes_on

    def result[Result](self, kind: type[Result], patience_seconds: float = float("inf")) -> Result:
        """Raises `Doubt` for a failure, or `TrainerLostError` if the trainer or a member of its chain is gone."""
        self.wait(patience_seconds)
        failure, name = self.failure(), self.trainer.name
        if self.reply is None or (failure is not None and failure.kind == "broken"):
            raise TrainerLostError
        if failure is None and isinstance(self.reply.result, kind):
            wait_for_mark(None, self.device, self.tensors)
            return self.reply.result
        if failure is None:
            self.trainer.close()
            raise TrainerLostError
        if failure.kind == "fatal":
            raise RuntimeError(f"a divided call cannot go on, because on {name} {failure.reason}")
        if failure.kind == "memory":
            raise Doubt(f"{name} has too little memory for it", may_pass=True)
        if failure.kind.endswith("doubt"):
            raise Doubt(str(failure.reason), may_pass=failure.kind != "doubt")
        raise Doubt(f"it fails on {name} ({failure.reason})")


class Waiting:
    """Lets the script wait for any of its trainers. While it does, none is held back, because the one may depend on the other."""

    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.waiters = 0

    def wait_for(self, is_done: Callable[[], Any], seconds: float) -> bool:
        with self.changed:
            if is_done():
                return True
            self.waiters += 1
            try:
                self.changed.notify_all()
                return bool(self.changed.wait_for(is_done, seconds))
            finally:
                self.waiters -= 1

    def notify(self) -> None:
        with self.changed:
            self.changed.notify_all()


class RemoteTrainer:
    """It exists from the link's connection until that ends. A thread receives, and all else happens in the script's threads."""

    def __init__(self, connection: Connection, sums: SumsLine, link: Link, waiting: Waiting) -> None:
        self.link = link
        self.connection = connection
        self.sums = sums
        # The request for which it may be waiting for sums.
        self.exchanging: int | None = None
        self.shards: weakref.WeakValueDictionary[int, Shard] = weakref.WeakValueDictionary()
        self.waiting = waiting
        self.id = self.name = self.host = self.machine = self.environment = ""
        self.has_gpu = self.is_lost = False
        # The numbers of its open connections to other trainers.
        self.edges: set[int] = set()
        # The modules that it cannot compute, by key, and the code that it has of the others.
        self.unfit: set[int] = set()
        self.codes: dict[int, tuple[bytes, list[int]]] = {}
        # What the script no longer needs, which the next request says. Finalizers add to it.
        self.freed: list[Freed] = []
        # The version of each bucket that it has, which is 0 if its values may be torn, and the memories of its tensors.
        self._buckets: dict[int, tuple[int, list[int]]] = {}
        # The version and the type of each bucket of which it has the cast instead.
        self.casts: dict[int, tuple[int, torch.dtype]] = {}
        # That of its first large request.
        self.bytes_per_second = math.inf
        self._memories: dict[int, int] = {}
        self._summaries: dict[int, Summary] = {}
        self._pending: dict[int, Request] = {}
        self._background: Request | None = None
        self._ids = itertools.count()

    def is_examining(self) -> bool:
        return self._background is not None and not self._background.is_done

    def is_idle(self) -> bool:
        return not self._pending

    def traffic(self) -> int:
        return self.connection.bytes_sent + self.connection.bytes_received

    def lacking(self, loads: Sequence[Load]) -> list[Load]:
        inexact = (load for load in loads if self._buckets.get(load.bucket.form.id, (0,))[0] != load.version)
        return [load for load in inexact if load.cast is None or self.casts.get(load.bucket.form.id) != load.cast.state]

    def has_room_for(self, load: Load) -> bool:
        """Whether it has got the bucket's tensors, and needs no new memory for them."""
        return self._buckets.get(load.bucket.form.id, (0, None))[1] is load.memories

    def request(
        self,
        task: Task,
        device: torch.device,
        given: Sequence[torch.Tensor | Shard] = (),
        blobs: Sequence[bytes] = (),
        loads: Sequence[Load] = (),
        route: Route | None = None,
        relayed: Sequence[Load] = (),
        in_background: bool = False,
    ) -> Request:
        """Sends a request with those of the `loads` that the trainer lacks, unless its predecessor in a forward pass has them.

        Args:
            relayed: The buckets that the trainer passes on.
            in_background: Whether the script may change the weights meanwhile.
        """
        route, changed = route or Route(), self.lacking(loads)
        given = [each.get() if isinstance(each, Shard) and not each.is_only_on(self) else each for each in given]
        tensors, has_reply = [each for each in given if not isinstance(each, Shard)], not isinstance(task, messages.Operate)
        if self.exchanging is not None and has_reply:
            self.end_exchange(self.exchanging)
        request = Request(self, next(self._ids), [load.bucket.form.id for load in changed], device)
        # A trainer that still works on another request may be sending through the lane.
        by_lane = self.is_idle() and not in_background and self.connection.has_lane_on(device)
        message = messages.Request(request.id, task, route, by_lane, self._take_freed(), arriving=request.updated)
        message.relayed = [load.bucket.form.id for load in relayed]
        for load in changed:
            before = self._buckets.get(load.bucket.form.id)
            message.new_buckets += [load.bucket.form] if before is None else []
            message.allocations += load.allocations(self._memories, device) if before is None or before[1] is not load.memories else []
            self._buckets[load.bucket.form.id] = load.version if load.cast is None else 0, load.memories
            self.casts.pop(load.bucket.form.id, None)
            self.casts |= {} if load.cast is None else {load.bucket.form.id: load.cast.state}
        message.shards = [[place, each.key] for place, each in enumerate(given) if isinstance(each, Shard) and each.key is not None]
        if has_reply:
            self._pending[request.id] = request
        if in_background:
            self._background = request
        own = [] if isinstance(task, messages.Forward) and route.up is not None else changed
        request.size = sum(map(len, blobs)) + sum(tensor.nbytes for tensor in tensors) + sum(load.bucket.size for load in own)
        staging: dict[Any, torch.Tensor] = {}
        pieces = itertools.chain.from_iterable([self._checked_pieces(load, staging) if in_background else load.packets() for load in own])
        weights = (Packet(messages.WeightPiece(route.token), piece, by_lane=by_lane) for piece in pieces)
        self.connection.send(itertools.chain([Packet(message, tensors, blobs, by_lane)], weights), device, request.size < SMALL_BYTES)
        request.is_done |= self.is_lost
        return request

    def end_exchange(self, request: int) -> None:
        self.exchanging = None if self.exchanging == request else self.exchanging
        self.sums.end(request)

    def announce_libraries(self) -> None:
        """Lets the trainer import those that the script has begun to import, before a module needs them. Any thread may call this."""
        if names := [name for name in _SLOW_IMPORTS if name.partition(".")[0] in sys.modules]:
            self.connection.tell(messages.Import(names))

    def distrust(self, buckets: Sequence[int]) -> None:
        """Sends these again with the next request, because they may have changed while they were being sent."""
        for bucket in buckets:
            if (known := self._buckets.get(bucket)) is not None:
                self._buckets[bucket] = 0, known[1]
                self.casts.pop(bucket, None)

    def close(self) -> None:
        self.is_lost = True
        self.connection.close()
        self.sums.close()
        for request in list(self._pending.values()):
            request.is_done = True
        self.waiting.notify()

    def forget(self) -> None:
        self.is_lost = True
        self.connection.forget()
        self.sums.forget()

    def receive_all(self, on_change: Callable[[], None]) -> None:
        """`on_change` is called when the trainer is ready, and when its edges change."""
        # A message that makes no sense ends the connection as a failure does, and the link says that the trainer is lost.
        with contextlib.suppress(Exception), contextlib.closing(self):
            self._greet(self.connection.receive().body, self.connection.receive().body)
            on_change()
            while True:
                frame = self.connection.receive()
                match frame.body:
                    case messages.EdgeChange(edge, is_open):
                        (self.edges.add if is_open else self.edges.discard)(int(edge))
                        on_change()
                    case messages.GradientPiece():
                        self._receive_gradients(frame, self._pending[frame.body.request])
                    case messages.Shards(keys):
                        self._receive_shards(frame, [self.shards.get(key) for key in keys])
                    case _:
                        self._receive_reply(frame, self._pending[frame.body.id])

    def _greet(self, introduction: messages.Introduction, hello: messages.Hello) -> None:
        self.id, self.name, self.host = introduction.trainer, introduction.name, introduction.host
        if hello.release != introduction.release:
            self.link.say(f"{self.name} takes no part, because it has gradmesh {hello.release} instead of {introduction.release}")
            raise ConnectionError
        self.machine, self.has_gpu, self.environment = str(hello.machine), bool(hello.has_gpu), str(hello.environment)
        self.announce_libraries()

    def _receive_gradients(self, frame: Frame, request: Request) -> None:
        with self.connection.stream.on(request.device):
            arrival = Arrival(Piece.of(frame.body, self.connection.read_tensors(frame, request.device)), mark(request.device))

        def has_room() -> bool:
            sizes = [each.piece.values.nbytes for own in request.gradients.values() for each in own]
            return len(sizes) <= _WINDOW_PIECES or sum(sizes) <= _WINDOW_BYTES

        with self.waiting.changed:
            request.gradients.setdefault(arrival.piece.bucket, []).append(arrival)
            self.waiting.changed.notify_all()
            began = time.perf_counter()
            self.waiting.changed.wait_for(lambda: self.waiting.waiters or self.is_lost or has_room())
            request.held_seconds += time.perf_counter() - began

    def _receive_shards(self, frame: Frame, shards: list[Shard | None]) -> None:
        # The script may have dropped one meanwhile, but not while it fetches through the lane.
        tensors = self._read_tensors(frame, next((shard.device for shard in shards if shard is not None), CPU))
        for shard, tensor in zip(shards, tensors, strict=True):
            if shard is not None:
                shard.arrived = tensor

    def _receive_reply(self, frame: Frame, request: Request) -> None:
        reply: Reply = frame.body
        tensors = self._read_tensors(frame, request.device)
        if isinstance(computed := reply.result, messages.Computed) and computed.summary_id is not None:
            if computed.summary is not None:
                self._summaries = {**(self._summaries if computed.summary_id else {}), computed.summary_id: computed.summary}
            computed.summary = self._summaries[computed.summary_id]
        request.reply, request.tensors, request.answered_at = reply, tensors, time.perf_counter()
        if self.bytes_per_second == math.inf and request.size > _MEASURED_BYTES and reply.waiting_seconds > 0:
            self.bytes_per_second = request.size / reply.waiting_seconds
        if reply.result == Failure("broken"):
            self.distrust(request.updated)
        del self._pending[request.id]
        request.is_done = True
        self.waiting.notify()

    def _read_tensors(self, frame: Frame, device: torch.device) -> list[torch.Tensor]:
        """Also waits for all earlier transfers, after which the script may use what has arrived and change what was sent."""
        with self.connection.stream.on(device):
            tensors = self.connection.read_tensors(frame, device).tensors
            synchronize(device)
        self.connection.check_lane()
        return tensors

    def _take_freed(self) -> list[Freed]:
        stores: dict[str, dict[int, Any]] = {"tensor": self._memories, "bucket": self._buckets, "module": self.codes}
        freed = [self.freed.pop() for _ in range(len(self.freed))]
        for each in freed:
            stores.get(each.store, {}).pop(each.key, None)
        return freed

    def _checked_pieces(self, load: Load, staging: dict[Any, torch.Tensor]) -> Iterator[list[torch.Tensor]]:
        """Distrusts the bucket if the script changes it before it has left. Each piece is valid until the next."""
        if load.copy is not None:
            return load.packets()

        def checked(piece: torch.Tensor, expected: torch.Tensor) -> list[torch.Tensor]:
            piece = staging.setdefault((piece.dtype, piece.device), piece.new_empty(0)).resize_(len(piece)).copy_(piece)
            if not torch.equal(checksum_of(piece), expected):
                self.distrust([load.bucket.form.id])
            return [piece]

        return map(checked, pieces_of(load.bucket.form, [tensor.data for tensor in load.tensors]), load.bucket.checksums)


class Trainers:
    """Accepts the trainers that the link connects. It makes the two connections of each directly after another."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._all: list[RemoteTrainer] = []
        self._waiting = Waiting()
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
                accept = self._link.listener.accept
                trainer = RemoteTrainer(Connection(accept()), SumsLine(accept()), self._link, self._waiting)
                self._all = [*(other for other in self._all if not other.is_lost), trainer]
                threading.Thread(target=trainer.receive_all, args=(announce,), name="gradmesh receiver", daemon=True).start()
