"""The collectives of a sharded replica, with NCCL between GPUs and with Gloo between CPUs.

FSDP2 keeps its process group for life, and cannot recover from an exception in a collective. This group therefore stays the same while
the library's group behind it changes with each generation. If that breaks during a computation, the remaining collectives give zeros, so
that the passes end in order, and the computation is reported as aborted afterwards.

Parts with different samples may call different layers, as with a vision encoder that only samples with an image pass through. So the parts
agree on each collective before they start it, and a part helps with those that only others need.
"""

import contextlib
import enum
import json
import logging
import math
import os
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict
from datetime import timedelta
from typing import Any, cast

import torch
import torch.distributed as dist

from ..compat.torch_distributed import finished_work, mesh_of, start_all_gather, start_reduce_scatter
from ..devices.backends import POLL, Rendezvous, discard, form_group, open_backend, reason_of, release, wait_for
from ..errors import AbortedError, IneligibleNodeError, PeerLostError, UsageError
from ..node.protocol import Join
from .proposals import PROPOSAL_BITS, Address, Proposals
from .split import Peers

_SLOW_FIRST_SUM = timedelta(seconds=60)
_HANGING_FIRST_SUM = (
    "the GPUs have not finished their first sum after a minute; the usual cause is that ACS or the IOMMU blocks direct copies between "
    "them, so turn those off in the BIOS, or start the node with NCCL_P2P_DISABLE=1"
)
_CONNECTING = timedelta(minutes=2)
# If a part cannot be reached because it has died, the generation ends within this time.
_NOTICING_DEATH = timedelta(seconds=60)
# The trainer's watchdog decides when a step has taken too long.
_FOREVER = timedelta(days=7)
# The library raises the same errors for a death and for a lasting fault. Only the latter repeats among the same processes.
_MAX_FAILURES = 3
# A proposal consists of a `Purpose` and a number below this one.
_NUMBERS = 1 << (PROPOSAL_BITS - 2)

_logger = logging.getLogger(__name__)


class Purpose(enum.IntEnum):
    """What a collective is for. If the parts need different ones, the earliest in this order goes first, so that they meet again."""

    GATHER_FOR_FORWARD = 0
    GATHER_FOR_BACKWARD = 1
    REDUCE = 2
    # A collective of the user's code or of the step itself, which all parts must reach by themselves.
    COMMON = 3


class ShardGroup(dist.ProcessGroup):
    """It is not PyTorch's default group, so libraries do not take it for a distributed launch."""

    def __init__(self, peers: Peers, device: torch.device) -> None:
        # PyTorch's type stubs lack the constructor without a store.
        cast(Any, super()).__init__(peers.index, peers.count)
        self.device = device
        self._peers = peers
        self._name = f"gradmesh-{uuid.uuid4().hex}"
        self._backend: Any = None
        self._lock = threading.Lock()
        # The file that exists until the generation ends.
        self._generation_file = ""
        self.spans_nodes = False
        self._rendezvous: Rendezvous | None = None
        # Whether the end of the generation breaks the group.
        self.is_interruptible = False
        # It is called for each collective on a broken group, which gives zeros unless this raises an error.
        self.when_broken: Callable[[], None] = self.raise_lost
        self._proposals = Proposals(peers.index)
        # For each proposal of another part: the function with which this one takes part in that collective.
        self._helpers: dict[int, Callable[[], None]] = {}
        self._unit_count = 0
        # The names of the parts' groups, and this part's errors with them since its last whole computation.
        self._mates: list[str | None] = []
        self._failures: list[str] = []
        self.mesh = mesh_of(self, device.type)
        threading.Thread(target=self._watch, daemon=True).start()

    @property
    def group_name(self) -> Any:
        return self._name

    @property
    def is_broken(self) -> bool:
        return self._backend is None

    @staticmethod
    def raise_lost() -> None:
        raise PeerLostError

    def connect(self, request: Join) -> None:
        """Forms the library's group for the request `join`. All parts must call it."""
        self._break()
        self._generation_file, self.spans_nodes = request.generation_file, request.spans_nodes
        self._rendezvous = Rendezvous() if self.spans_nodes and self.rank() == 0 else None
        meeting = os.path.join(request.folder, uuid.uuid4().hex) if self._rendezvous is None else self._rendezvous.invitation
        own = {
            "address": asdict(self._proposals.listen(self.spans_nodes)),
            "meeting": meeting,
            "name": self._name,
            "failures": self._failures,
        }
        members = [json.loads(data) for data in self._peers.gather(json.dumps(own).encode())]
        self._check_failures(members)
        self._connect_proposals([Address(**member["address"]) for member in members])
        warn_at = time.monotonic() + _SLOW_FIRST_SUM.total_seconds() if self.device.type == "cuda" else math.inf

        def open_group() -> Any:
            return open_backend(members[0]["meeting"], self.rank(), self.size(), self.device, _CONNECTING, self.spans_nodes)

        def check() -> None:
            nonlocal warn_at
            if time.monotonic() > warn_at:
                warn_at = math.inf
                _logger.warning(_HANGING_FIRST_SUM)
            self._check_connecting()

        try:
            self._backend = form_group(open_group, self.device, check)
        except RuntimeError as error:
            if self._report_lost_connection(error):
                raise AbortedError from None
            raise
        self._backend.set_timeout(_FOREVER)

    @contextlib.contextmanager
    def computing(self) -> Iterator[None]:
        """Encloses work that may be dropped. It raises `AbortedError` at its end if the group is broken by then."""
        before = self.is_interruptible, self.when_broken
        self.is_interruptible, self.when_broken = True, lambda: None
        try:
            yield
        except Exception:
            # Zeros may have made the module fail. Otherwise the other parts must not wait for this one.
            was_broken = self._backend is None
            self._break()
            if was_broken:
                raise PeerLostError from None
            raise
        finally:
            with self._lock:
                self.is_interruptible, self.when_broken = before
        if self._backend is None:
            raise AbortedError
        self._failures.clear()

    def check(self) -> None:
        """Raises `AbortedError` if a computation could not succeed."""
        if self._backend is None or self._has_ended():
            raise AbortedError

    def add_unit(self, help_gathers: Sequence[Callable[[], None]], help_reduce: Callable[[], None]) -> int:
        """Registers parameters that are gathered together, and returns their number. Call it in the order of the forward pass.

        Args:
            help_gathers: One function for each way to gather them. The ways are numbered from the unit's number on.
        """
        unit = self._unit_count
        self._unit_count += len(help_gathers)
        for number, help_gather in enumerate(help_gathers, unit):
            self._helpers[_proposal(Purpose.GATHER_FOR_FORWARD, number)] = help_gather
            self._helpers[_proposal(Purpose.GATHER_FOR_BACKWARD, number)] = help_gather
        self._helpers[_proposal(Purpose.REDUCE, unit)] = help_reduce
        return unit

    def agree(self, purpose: Purpose = Purpose.COMMON, number: int = 0) -> None:
        """Returns when all parts are about to start this collective, or when the group is broken. Until then, it helps with theirs.

        `number` is that of a unit, or for a common collective its size.
        """
        own = _proposal(purpose, number)
        while self._backend is not None:
            proposals = self._proposals.exchange(own, gives_up=lambda: self._backend is None)
            if proposals is None:
                self._break()
                return
            chosen = min(proposals)
            if chosen not in self._helpers and len(set(proposals)) > 1:
                raise UsageError(
                    "the trainers of a replica have reached different operations on sharded tensors; with --shard, code outside of the "
                    "module's forward() that reads parameters or calls job.mean() must not depend on a trainer's samples"
                )
            if chosen == own:
                return
            self._helpers[chosen]()

    def sum(self, values: torch.Tensor) -> torch.Tensor:
        """Returns the sum over the parts, on the device of `values`."""
        self.agree(Purpose.COMMON, values.numel())
        summed = values.to(self.device, copy=True)
        self._run(summed, lambda backend: [backend.allreduce([summed])])
        summed = summed.to(values.device)
        # NCCL only queues its work, so a failure may have come up during the copy.
        self._run(summed, lambda _backend: [])
        return summed

    def gather_into(self, output: torch.Tensor, own: torch.Tensor) -> None:
        """Concatenates the bytes of all parts. They must have agreed on it."""
        output, own = output.view(-1).view(torch.uint8), own.reshape(-1).view(torch.uint8)
        if self.device.type == "cuda":
            return self._run(output, lambda backend: [start_all_gather(backend, output, own)])
        # Gloo's own all-gather and reduce-scatter copy the whole tensor first.
        shares = output.view(self.size(), -1)
        if shares[self.rank()].data_ptr() != own.data_ptr():
            shares[self.rank()] = own
        self._run(output, lambda backend: [backend.broadcast(share, part) for part, share in enumerate(shares)])

    def sum_into(self, own: torch.Tensor, values: torch.Tensor) -> None:
        """Gives each part its share of the sum, and may overwrite `values`. The parts must have agreed on it."""
        if self.device.type == "cuda":
            return self._run(own, lambda backend: [start_reduce_scatter(backend, own, values)])
        self._run(values, lambda backend: [backend.allreduce([values])])
        own.copy_(values.view(self.size(), *own.shape)[self.rank()])

    # Operators on sharded tensors call the following methods of a `ProcessGroup`.

    def allreduce(self, tensors: list[torch.Tensor], options: Any) -> Any:  # type: ignore[override]
        is_mean = options.reduceOp == dist.ReduceOp.AVG
        operation = dist.ReduceOp.SUM if is_mean else options.reduceOp
        for tensor in tensors:
            self.agree(Purpose.COMMON, tensor.numel())
            self._run(tensor, lambda backend: [backend.allreduce(tensor, operation)])  # noqa: B023
            if is_mean:
                tensor /= self.size()
        return finished_work(tensors)

    def allgather_into_tensor_coalesced(self, outputs: list[torch.Tensor], inputs: list[torch.Tensor], _options: Any = None) -> Any:
        for output, own in zip(outputs, inputs, strict=True):
            self.agree(Purpose.COMMON, own.numel())
            self.gather_into(output, own)
        return finished_work(outputs)

    def reduce_scatter_tensor_coalesced(self, outputs: list[torch.Tensor], inputs: list[torch.Tensor], options: Any = None) -> Any:
        reduced = [values.clone() for values in inputs]
        self.allreduce(reduced, options)
        for own, values in zip(outputs, reduced, strict=True):
            own.copy_(values.view(self.size(), *own.shape)[self.rank()])
        return finished_work(outputs)

    def _run(self, result: torch.Tensor, start: Callable[[Any], list[Any]]) -> None:
        backend = self._backend
        try:
            if backend is not None:
                for work in start(backend):
                    wait_for(work, self.device, lambda: self._backend is None)
        except RuntimeError as error:
            if self._backend is not None and not self._report_lost_connection(error):
                raise
            self._break()
        if backend is not None and self._backend is not None:
            return
        if backend is not None:
            release(backend)
        self.when_broken()
        result.zero_()

    def _report_lost_connection(self, error: BaseException) -> bool:
        """Returns whether the error is one that the death of another part causes. The log gets it, because it may have another cause."""
        is_lost = isinstance(error, dist.DistError) or "gloo/" in str(error)
        if is_lost:
            _logger.warning("the connection to the replica's other trainers has failed: %s", reason_of(error))
            if not self._has_ended():
                self._failures.append(reason_of(error))
        return is_lost

    def _check_failures(self, members: list[dict[str, Any]]) -> None:
        """Raises `IneligibleNodeError` on all parts if the group keeps failing on one of them, although none has died."""
        mates = [member["name"] for member in members]
        if mates != self._mates:
            self._mates, self._failures = mates, []
        elif any(len(member["failures"]) >= _MAX_FAILURES for member in members):
            reasons = dict.fromkeys(member["failures"][-1] for member in members if member["failures"])
            raise IneligibleNodeError(
                f"the trainers of a replica have failed {_MAX_FAILURES} times to exchange their shards: {'; '.join(reasons)}"
            )

    def _connect_proposals(self, addresses: list[Address]) -> None:
        try:
            self._proposals.connect(addresses, self._check_connecting)
        except OSError as error:
            until = time.monotonic() + _NOTICING_DEATH.total_seconds()
            while self.spans_nodes and not self._has_ended():
                if time.monotonic() > until:
                    hosts = ", ".join(dict.fromkeys(address.host for address in addresses))
                    raise UsageError(
                        f"the trainers of a replica cannot reach each other at {hosts} ({error}); check --trusted-network and the firewall"
                    ) from None
                time.sleep(POLL.total_seconds())
            raise AbortedError from None

    def _check_connecting(self) -> None:
        if self._has_ended() or self._proposals.has_lost_part():
            raise AbortedError

    def _watch(self) -> None:
        while True:
            time.sleep(POLL.total_seconds())
            with self._lock:
                if self._backend is not None and ((self.is_interruptible and self._has_ended()) or self._proposals.has_lost_part()):
                    self._break()

    def _has_ended(self) -> bool:
        return not os.path.exists(self._generation_file)

    def _break(self) -> None:
        backend, self._backend = self._backend, None
        self._proposals.leave()
        if backend is not None:
            discard(backend, self.device)


def _proposal(purpose: Purpose, number: int) -> int:
    # A backward pass visits the units in reverse.
    if purpose in (Purpose.GATHER_FOR_BACKWARD, Purpose.REDUCE):
        number = -1 - number
    return purpose * _NUMBERS + number % _NUMBERS
