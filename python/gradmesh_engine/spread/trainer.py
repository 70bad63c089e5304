"""The Python process of a trainer. It holds copies of the script's modules, and computes the parts of calls that the script sends it.

It answers one request after another. Each brings what has changed: a module's code, and the buckets of its tensors, which come last and in
the order of their use. A forward pass starts before they have all arrived. messages.py has the protocol, and host/ the other side.
"""

import contextlib
import importlib
import json
import os
import pickle
import socket
import sys
import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn

import torch

from ..compat.torch_calls import add_all, operator_named, unobserved, watch_undispatched_methods
from ..devices.backends import Rendezvous, reason_of
from . import messages
from .checks.part import Part, active_traces
from .checks.rows import usual_format_of
from .checks.steady import Recordings, Work
from .checks.trace import Summary
from .checks.trial import Trial, probe
from .copies.modes import environment_of, this_machine
from .copies.pickling import plain
from .copies.streams import Clock
from .copies.wire import CPU, SMALL_BYTES, Connection, Frame, Packet
from .doubts import Doubt, describe_error, is_out_of_memory
from .exchange.arrivals import Arrivals, Replica
from .exchange.gradients import Gradients, Summing, sum_of
from .exchange.lane import Lane
from .exchange.neighbours import BrokenChain, Neighbours
from .exchange.sums import SumsLine, TrainerSums
from .messages import Failure, Request, Result, key_of
from .remote.graphs import Graph, Group, LateGradientError, groups_of
from .remote.holdings import Holdings, UnfitError
from .remote.operations import operate
from .sockets import Listener

# training/spread/worker.ts takes a trainer for frozen if it sends nothing for ten times as long.
_HEARTBEAT_SECONDS = 1.0
# After this long without a request, the shards that the script has not fetched are sent anyway.
_QUIET_SECONDS = 30.0
_MAX_SUMMARIES = 1024

Answer = tuple[Result, list[torch.Tensor]]


@dataclass
class _Job:
    """A request with all that has come with it."""

    request: Request
    blobs: list[bytes]
    tensors: list[torch.Tensor]
    arrivals: Arrivals
    clock: Clock


class _Reported(NamedTuple):
    """A summary that the script has."""

    id: int
    summary: Summary
    groups: list[Group]


class Trainer:
    def __init__(self, connection: Connection, sums: SumsLine, listener: Listener, device: torch.device) -> None:
        self._connection, self._sums = connection, sums
        self._neighbours = Neighbours(listener, connection)
        self._device = device
        self._holdings = Holdings(device)
        # The graphs by their call, and the results that have stayed here by their keys.
        self._graphs: dict[int, Graph] = {}
        self._shards: dict[int, torch.Tensor] = {}
        # The sums of gradients that it holds for the script, by their ids and then by bucket.
        self._held: dict[int, dict[int, tuple[Replica, Gradients]]] = {}
        self._reported: dict[int, _Reported] = {}
        self._rendezvous: Rendezvous | None = None

    def serve(self, release: str) -> None:
        self._connection.tell(messages.Hello(release, environment_of(self._device), this_machine(), self._device.type == "cuda"))
        while True:
            # The script may read its last outputs long after this trainer has left.
            if self._shards and not self._connection.has_input(_QUIET_SECONDS):
                self._send_shards(list(self._shards))
            frame = self._connection.receive()
            if isinstance(frame.body, messages.Import):
                _import_early(frame.body.names)
            else:
                self._answer(self._accept(frame))

    def _accept(self, frame: Frame) -> _Job:
        """Frees what the script has freed, and makes room for the weights that follow the request."""
        request: Request = frame.body
        clock, holdings = Clock(self._device), self._holdings
        stores: dict[str, dict[int, Any]] = {
            "tensor": holdings.tensors,
            "bucket": holdings.buckets,
            "module": holdings.copies,
            "graph": self._graphs,
            "shard": self._shards,
            "held": self._held,
        }
        for freed in request.freed:
            stores[freed.store].pop(freed.key, None)
            # A summary keeps its part's weights alive.
            if freed.store in ("bucket", "module"):
                self._reported.clear()
        with clock.waiting():
            blobs = [self._connection.read(length) for length in frame.blobs]
            tensors = self._connection.read_tensors(frame, self._device).tensors
        holdings.make_room(request)
        arriving, relayed = ([holdings.buckets[bucket] for bucket in ids] for ids in (request.arriving, request.relayed))
        # The weights of a backward pass come from the script itself.
        route = request.route if isinstance(request.task, messages.Forward) else messages.Route(request.route.token)
        return _Job(request, blobs, tensors, Arrivals(self._neighbours, route, arriving, relayed, self._device, clock), clock)

    def _answer(self, job: _Job) -> None:
        request = job.request
        try:
            result, tensors = self._attempt(job)
            if isinstance(request.task, messages.Operate):
                return
            job.arrivals.read()
            seconds, waiting_seconds = job.clock.stop()
            job.arrivals.check()
        except BrokenChain:
            self._neighbours.close(request.route.up, request.route.down)
            result, tensors, seconds, waiting_seconds = Failure("broken"), [], 0.0, 0.0
        packet = Packet(messages.Reply(request.id, result, seconds, waiting_seconds), tensors, by_lane=request.by_lane)
        self._connection.send([packet], self._device, sum(tensor.nbytes for tensor in tensors) < SMALL_BYTES)

    def _attempt(self, job: _Job) -> Answer:
        try:
            return self._perform(job)
        except Doubt as doubt:
            return Failure("passing doubt" if doubt.may_pass else "doubt", str(doubt)), []
        except UnfitError as error:
            return Failure("unfit", str(error)), []
        except LateGradientError:
            return Failure("fatal", "a weight has got a gradient after its bucket had left"), []
        except ConnectionError:
            raise
        except Exception as error:
            return Failure("memory" if is_out_of_memory(error) else "error", describe_error(error)), []

    def _perform(self, job: _Job) -> Answer:
        task = job.request.task
        for place, key in job.request.shards:
            shard = self._shards[key].detach()
            job.tensors.insert(place, shard.contiguous(memory_format=usual_format_of(shard)) if hasattr(task, "call") else shard)
        job.arrivals.read(task.awaited if isinstance(task, messages.Forward) else None)
        match task:
            case messages.Forward():
                return self._forward(task, job)
            case messages.Backward():
                return self._backward(task, job)
            case messages.RunTrial():
                trial = Trial(*self._holdings.open(task.call, job.blobs, job.tensors, job.arrivals))
                verdict, parts = trial.run(task.shares, task.layout, task.halvings)
                return messages.TrialResult(verdict, [part.summary for part in parts]), [sums for part in parts for sums in part.tensors]
            case messages.Probe():
                subject, arguments = self._holdings.open(task.call, job.blobs, job.tensors, job.arrivals)
                return None, probe(subject, arguments, arguments.tensors, task.rows).tensors
            case messages.Settle():
                with self._summing(job) as summing:
                    _send_all(summing, self._held.pop(task.held))
            case messages.Operate():
                with unobserved():
                    result = operate(operator_named(task.name), pickle.loads(job.blobs[0]), job.tensors)
                self._keep(job, dict(enumerate([result] if isinstance(result, torch.Tensor) else result)))
            case messages.FetchShard():
                self._send_shards([task.key], job.request.by_lane)
            case messages.Invite():
                self._rendezvous = Rendezvous(spans_nodes=False)
                return messages.Invitation(self._rendezvous.invitation), []
            case messages.OpenLane():
                return self._open_lane(task), []
        return None, []

    def _forward(self, task: messages.Forward, job: _Job) -> Answer:
        rows = [(place, job.tensors.pop(), job.tensors.pop()) for place in reversed(task.tables)]
        subject, arguments = self._holdings.open(task.call, job.blobs, job.tensors, job.arrivals)
        for place, values, indices in rows:
            subject.state.tensors[place].data.index_copy_(0, indices, values)
        arrangement = tuple(task.call.buckets), tuple(task.call.needs_gradient)
        with self._exchanging(job) if task.normalizes else contextlib.nullcontext() as sums:
            work = Work(subject, arguments, arguments.tensors, task.rows, task.denominators, arrangement, job.arrivals, sums)
            part = Recordings.of(subject).compute(work)
        outputs = list(map(plain, part.tensors))
        known = self._reported.get(id(part.summary))
        reported = known or self._report(part, subject.state.tensors, task.call.buckets)
        if any(output.requires_grad for output in outputs):
            differentiable = {place: tensor for place, tensor in enumerate(job.tensors) if tensor.requires_grad}
            self._graphs[job.request.id] = Graph(outputs, reported.groups, differentiable, part.normalizer)
        deferred = {place: outputs[place].detach() for place in task.deferred if place < len(outputs)}
        self._keep(job, deferred)
        summary, summary_id = None if known else part.summary, reported.id if part.is_recorded else None
        result = messages.Computed(summary, summary_id, part.denominators, [list(output.shape) for output in outputs], part.is_compiled)
        statistics = part.statistics if subject.modes.has_local_norm else []
        return result, [*(output for place, output in enumerate(outputs) if place not in deferred), *statistics]

    @contextlib.contextmanager
    def _exchanging(self, job: _Job, layers: list[int] | None = None) -> Iterator[TrainerSums]:
        # The next trainer may need any weight before it can send its own sums.
        before_waiting = job.arrivals.read if job.request.relayed else lambda: None
        try:
            yield TrainerSums(self._sums, job.request.id, job.clock, before_waiting, layers)
        finally:
            self._sums.end(job.request.id)

    def _keep(self, job: _Job, results: dict[int, torch.Tensor]) -> None:
        self._shards |= {key_of(job.request.id, place): tensor for place, tensor in results.items()}

    def _report(self, part: Part, weights: list[torch.Tensor], buckets: list[int]) -> _Reported:
        if len(self._reported) >= _MAX_SUMMARIES:
            self._reported.clear()
        groups = groups_of(part.summary, weights, [self._holdings.buckets[bucket] for bucket in buckets])
        reported = _Reported(len(self._reported), part.summary, groups)
        if part.is_recorded:
            self._reported[id(part.summary)] = reported
        return reported

    def _send_shards(self, keys: list[int], by_lane: bool = False) -> None:
        self._connection.send([Packet(messages.Shards(keys), [self._shards[key] for key in keys], by_lane=by_lane)], self._device)

    def _backward(self, task: messages.Backward, job: _Job) -> Answer:
        with self._summing(job) if task.hold_as is None else contextlib.nullcontext(None) as summing:
            graph = self._graphs.pop(task.call) if task.is_last else self._graphs[task.call]
            # After an error, the sum is gone, and the script repeats its passes.
            held = {} if task.held is None else self._held.pop(task.held)

            def take(bucket: Replica, gradients: Gradients) -> None:
                total = _added(held.pop(bucket.form.id)[1], gradients) if bucket.form.id in held else gradients
                if summing is None:
                    held[bucket.form.id] = bucket, total
                else:
                    summing.add(bucket.form, bucket.tensors, total)

            with contextlib.ExitStack() as exchange:
                if graph.normalizer is not None:
                    graph.normalizer.sums = exchange.enter_context(self._exchanging(job, task.layers))
                of_arguments = graph.differentiate(task, job.tensors, take)
            if summing is not None:
                _send_all(summing, held)
            elif task.hold_as is not None:
                self._held[task.hold_as] = held
        deferred = {place: of_arguments.pop(place) for place in task.deferred if place in of_arguments}
        self._keep(job, deferred)
        return messages.Differentiated(list(of_arguments), list(deferred)), list(of_arguments.values())

    @contextlib.contextmanager
    def _summing(self, job: _Job) -> Iterator[Summing]:
        route = job.request.route
        up, down = self._neighbours.get(route.up), None if route.down is None else self._neighbours.get(route.down)
        summing = Summing(job.request, up, down, self._device)
        try:
            yield summing
        except BaseException:
            self._neighbours.close(route.up, route.down)
            summing.finish(has_failed=True)
            raise
        with job.clock.waiting():
            if not summing.finish():
                raise BrokenChain

    def _open_lane(self, task: messages.OpenLane) -> Failure | None:
        try:
            self._neighbours.get(task.edge).adopt(Lane(task.invitation, task.rank, self._device))
        except Exception as error:
            return Failure("error", reason_of(error))
        return None


def _added(earlier: Gradients, gradients: Gradients) -> Gradients:
    if any(gradient is None for gradient in (*earlier, *gradients)):
        return sum_of(earlier, gradients)
    add_all(earlier, gradients)  # type: ignore[arg-type]
    return earlier


def _send_all(summing: Summing, held: dict[int, tuple[Replica, Gradients]]) -> None:
    while held:
        bucket, gradients = held.popitem()[1]
        summing.add(bucket.form, bucket.tensors, gradients)


def _import_early(names: list[str]) -> None:
    for name in names:
        # The script may not use the library in a module. If it does, loading that module reports the error.
        with contextlib.suppress(Exception):
            importlib.import_module(name)


def _note_method(name: str, tensor: torch.Tensor, *given: Any) -> None:
    if active_traces and (trace := active_traces[-1]) is not None:
        trace.note_method(name, tensor, *given)


def serve(connection: Connection, sums: socket.socket, listener: Listener, device: torch.device, release: str) -> NoReturn:
    """Answers one script until its connection ends."""
    # The script's own part shows each warning.
    warnings.simplefilter("ignore")
    watch_undispatched_methods(_note_method)
    with contextlib.suppress(ConnectionError):
        Trainer(connection, SumsLine(sums), listener, device).serve(release)
    os._exit(0)


def main(threads: int, has_gpu: bool, release: str) -> NoReturn:
    """Tells the worker on descriptor 3 where to connect."""
    torch.set_num_threads(threads)
    # A model of Keras that calls modules has this backend.
    os.environ["KERAS_BACKEND"] = "torch"
    device = torch.device("cuda", 0) if has_gpu else CPU
    torch.zeros(1, device=device)
    listener = Listener()
    os.write(3, f"{json.dumps({'socket': listener.name, 'python': '{}.{}'.format(*sys.version_info)})}\n".encode())
    serve(Connection(listener.accept(), _HEARTBEAT_SECONDS), listener.accept(), listener, device, release)
