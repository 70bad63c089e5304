"""The Python process of a trainer. It holds copies of the script's modules, and computes the parts of calls that the script sends it.

Each request names a module, and brings what has changed: its code, and its tensors, which come last and in the order of their use. The
forward pass starts before they have all arrived. spread/host/trainers.py is the other side.
"""

import collections
import contextlib
import json
import os
import sys
import time
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
from torch import nn

from ..compat.torch_calls import watch_undispatched_methods
from ..compat.transformers import register_recorded_outputs
from .checks.effects import seed_noise
from .checks.part import Subject, active_traces
from .checks.rows import folded
from .checks.trial import Trial
from .copies.modes import Modes, environment_of
from .copies.pickling import Arguments, load, plain
from .copies.snapshot import Snapshot
from .copies.wire import CPU, Connection, Form, Header, allocate
from .doubts import Doubt, describe_error
from .sockets import Listener

# training/spread/worker.ts takes a trainer for frozen if it sends nothing for ten times as long.
_HEARTBEAT_SECONDS = 1.0
# After this long without a request, the outputs that the script has not read are sent anyway.
_QUIET_SECONDS = 30.0
# Gradients leave during the backward pass, in messages of at least this size.
_GRADIENT_MESSAGE_BYTES = 2**20

Reply = tuple[Header, list[torch.Tensor]]


class UnfitError(Exception):
    """This trainer cannot load the module, although another one might."""


@dataclass
class Copy:
    code: bytes
    keys: list[int]
    module: nn.Module | None = None
    state: Snapshot | None = None


@dataclass
class Graph:
    """What a forward pass leaves for its backward pass. The sources are the module's tensors and then the arguments."""

    outputs: list[torch.Tensor]
    sources: list[torch.Tensor]
    needs_gradient: list[bool]


class Trainer:
    def __init__(self, connection: Connection, device: torch.device) -> None:
        self._connection = connection
        self._device = device
        self._tensors: dict[int, torch.Tensor] = {}
        self._copies: dict[int, Copy] = {}
        self._graphs: dict[int, Graph] = {}
        # The outputs that the script may still ask for, by their call.
        self._outputs: dict[int, dict[int, torch.Tensor]] = {}
        # The tensors of the current request that have not been read yet, by id.
        self._arriving: collections.OrderedDict[int, tuple[torch.Tensor, Form]] = collections.OrderedDict()
        self._reading_seconds = 0.0

    def serve(self) -> None:
        handlers: dict[str, Callable[[Header, list[bytes], list[torch.Tensor]], Reply]] = {
            "trial": self._trial,
            "probe": self._probe,
            "forward": self._forward,
            "backward": self._backward,
            "output": lambda request, *_: self._send_outputs(request["call"], [request["place"]]),
        }
        self._connection.send({"type": "hello", "environment": environment_of(self._device)}, self._device)
        while True:
            # The script may read its last outputs long after this trainer has left.
            if any(self._outputs.values()) and not self._connection.has_input(_QUIET_SECONDS):
                for call, outputs in self._outputs.items():
                    self._send_outputs(call, list(outputs))
            request = self._connection.receive()
            began, self._reading_seconds = time.perf_counter(), 0.0
            blobs = [self._connection.read(length) for length in request["blobs"]]
            tensors = self._take(request)
            try:
                reply, tensors = handlers[request["type"]](request, blobs, tensors)
            except Doubt as doubt:
                reply, tensors = {"doubt": str(doubt), "mayPass": doubt.may_pass}, []
            except UnfitError as error:
                reply, tensors = {"unfit": str(error)}, []
            except ConnectionError:
                raise
            except Exception as error:
                reply, tensors = {"error": describe_error(error)}, []
            self._await_tensors()
            if self._device.type == "cuda":
                torch.cuda.synchronize()
            times = {"seconds": time.perf_counter() - began - self._reading_seconds, "readingSeconds": self._reading_seconds}
            self._connection.send({**reply, **times, "type": "done", "id": request["id"]}, self._device, tensors)

    def _take(self, request: Header) -> list[torch.Tensor]:
        """Frees what the script has freed, makes room for the module's new values, and returns the request's other tensors."""
        stores: dict[str, dict[int, Any]] = {
            "tensor": self._tensors,
            "module": self._copies,
            "graph": self._graphs,
            "outputs": self._outputs,
        }
        for store, key in request["freed"]:
            stores[store].pop(key, None)
        count = len(request["forms"]) - len(request["updates"])
        tensors = [self._connection.read_into(allocate(form, self._device), form) for form in request["forms"][:count]]
        for (key, is_parameter, has_moved), form in zip(request["updates"], request["forms"][count:], strict=True):
            if key not in self._tensors:
                self._tensors[key] = nn.Parameter(allocate(form, self._device), False) if is_parameter else allocate(form, self._device)
            elif has_moved:
                # Earlier graphs keep the old memory, as they do in the script.
                self._tensors[key].data = allocate(form, self._device)
            self._arriving[id(self._tensors[key])] = self._tensors[key], form
        return tensors

    def _await_tensors(self, needed: torch.Tensor | None = None, leaving: int = 0) -> None:
        """Reads on until a tensor has arrived, or else all but the last few."""
        began = time.perf_counter()
        while len(self._arriving) > leaving if needed is None else id(needed) in self._arriving:
            self._connection.read_into(*self._arriving.popitem(last=False)[1])
        self._reading_seconds += time.perf_counter() - began

    def _open(self, request: Header, blobs: list[bytes], tensors: list[torch.Tensor]) -> tuple[Subject, Arguments]:
        code, noise, *pickled_arguments = blobs
        if code:
            self._copies[request["module"]] = Copy(code, request["keys"])
        copy = self._copies[request["module"]]
        modes = Modes(*request["modes"])
        modes.adopt()
        weights = [self._tensors[key] for key in copy.keys]
        try:
            for tensor, flag in zip([*weights, *tensors], request["needsGradient"], strict=True):
                tensor.requires_grad_(flag)
            arguments = Arguments.load(pickled_arguments, tensors, self._device)
            # Loading a class again, for another module or for the arguments, replaces its methods in this copy too.
            if copy.module is None or copy.state is None or copy.state.find_change() is not None:
                self._await_tensors()
                copy.module = load(copy.code, weights, self._device)
                copy.state = Snapshot(copy.module, "self").record()
                register_recorded_outputs([copy.module, *copy.state.modules])
        except ConnectionError:
            raise
        except Exception as error:
            raise UnfitError(describe_error(error)) from error
        assert copy.module is not None
        shared_noise = torch.frombuffer(bytearray(noise), dtype=torch.uint8)
        seed_noise(request["seed"], self._device)
        return Subject(copy.module, copy.state, self._device, modes, shared_noise, is_trainer=True), arguments

    def _trial(self, request: Header, blobs: list[bytes], tensors: list[torch.Tensor]) -> Reply:
        self._await_tensors()
        trial = Trial(*self._open(request, blobs, tensors))
        verdict = trial.run(request["shares"], request["layout"])
        parts = [(part.signature, list(map(folded, part.tensors))) for part in trial.probe(verdict.layout, verdict.sizes)]
        return {**vars(verdict), "signatures": [signature for signature, _ in parts]}, [sums for _, own in parts for sums in own]

    def _probe(self, request: Header, blobs: list[bytes], tensors: list[torch.Tensor]) -> Reply:
        self._await_tensors()
        [part] = Trial(*self._open(request, blobs, tensors)).probe(request["layout"], [request["rows"]])
        return {}, list(map(folded, part.tensors))

    def _forward(self, request: Header, blobs: list[bytes], tensors: list[torch.Tensor]) -> Reply:
        self._await_tensors(leaving=request["usedInOrder"])
        subject, arguments = self._open(request, blobs, tensors)
        part = subject.compute(arguments, arguments.tensors, request["rows"], before_first_use=self._await_tensors)
        weights = [self._tensors[key] for key in self._copies[request["module"]].keys]
        places = {id(tensor): place for place, tensor in enumerate([*weights, *arguments.tensors])}
        outputs = list(map(plain, part.tensors))
        if any(output.requires_grad for output in outputs):
            self._graphs[request["id"]] = Graph(outputs, [*weights, *tensors], request["needsGradient"])
        if request["deferred"]:
            self._outputs[request["id"]] = {place: output.detach() for place, output in enumerate(outputs) if place in request["deferred"]}
        reply = {
            "signature": part.signature,
            "numbers": part.numbers,
            "denominators": part.denominators,
            "used": [places[key] for key in [*part.trace.used, *map(id, outputs)] if key in places],
            "shapes": [list(output.shape) for output in outputs],
        }
        return reply, [*(output for place, output in enumerate(outputs) if place not in request["deferred"]), *part.statistics]

    def _send_outputs(self, call: int, places: list[int]) -> Reply:
        """Sends those of these deferred outputs that it has not sent yet."""
        held = {place: self._outputs[call].pop(place) for place in places if place in self._outputs[call]}
        self._connection.send({"type": "outputs", "call": call, "places": list(held)}, self._device, list(held.values()))
        return {}, []

    def _backward(self, request: Header, _blobs: list[bytes], directions: list[torch.Tensor]) -> Reply:
        self._await_tensors()
        graph = self._graphs.pop(request["call"]) if request["isLast"] else self._graphs[request["call"]]
        ready: list[tuple[int, torch.Tensor]] = []

        def send_ready() -> None:
            header = {"type": "gradients", "id": request["id"], "places": [place for place, _ in ready]}
            self._connection.send(header, self._device, [gradient for _, gradient in ready])
            ready.clear()

        def taking(place: int) -> Callable[[torch.Tensor], None]:
            def take(source: torch.Tensor) -> None:
                if source.grad is not None:
                    ready.append((place, source.grad))
                    source.grad = None
                if sum(gradient.nbytes for _, gradient in ready) >= _GRADIENT_MESSAGE_BYTES:
                    send_ready()

            return take

        # A later call may have frozen a tensor of this graph.
        sources = [(place, source.requires_grad_()) for place, source in enumerate(graph.sources) if graph.needs_gradient[place]]
        hooks = [source.register_post_accumulate_grad_hook(taking(place)) for place, source in sources]
        try:
            torch.autograd.backward([graph.outputs[place] for place in request["places"]], directions, retain_graph=request["keepsGraph"])
        finally:
            for hook in hooks:
                hook.remove()
        send_ready()
        return {}, []


def serve(connection: Connection, device: torch.device) -> NoReturn:
    """Answers one script until its connection ends."""
    # The script's own part shows each warning.
    warnings.simplefilter("ignore")
    watch_undispatched_methods(lambda *given: active_traces[-1].note_method(*given) if active_traces else None)
    with contextlib.suppress(ConnectionError):
        Trainer(connection, device).serve()
    os._exit(0)


def main(threads: int, has_gpu: bool) -> NoReturn:
    """Tells the worker on descriptor 3 where to connect."""
    torch.set_num_threads(threads)
    # A model of Keras that calls modules has this backend.
    os.environ["KERAS_BACKEND"] = "torch"
    device = torch.device("cuda", 0) if has_gpu else CPU
    torch.zeros(1, device=device)
    listener = Listener()
    os.write(3, f"{json.dumps({'socket': listener.name, 'python': '{}.{}'.format(*sys.version_info)})}\n".encode())
    serve(Connection(listener.accept(), _HEARTBEAT_SECONDS), device)
