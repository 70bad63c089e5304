"""The Python process of a trainer. It holds copies of the script's modules, and computes the parts of calls that the script sends it.

Each request names a module, and brings what has changed: its code, and its tensors, which come last and in the order of their use. The
forward pass starts before they have all arrived. spread/host/trainers.py is the other side.
"""

import contextlib
import functools
import importlib
import json
import os
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
from torch import nn

from ..compat.torch_calls import watch_undispatched_methods
from ..compat.transformers import register_recorded_outputs
from ..devices.backends import Rendezvous, reason_of
from ..introspection import graph_nodes
from .checks.effects import seed_noise
from .checks.part import Subject, active_traces
from .checks.rows import folded
from .checks.trial import Trial
from .copies.modes import Modes, environment_of, this_machine
from .copies.pickling import Arguments, load, plain
from .copies.snapshot import Snapshot
from .copies.wire import CPU, Connection, Header, allocate, form_of
from .doubts import Doubt, describe_error
from .exchange.gradients import Summing
from .exchange.lane import Lane
from .exchange.neighbours import Arrivals, BrokenChain, Neighbours
from .sockets import Listener

# training/spread/worker.ts takes a trainer for frozen if it sends nothing for ten times as long.
_HEARTBEAT_SECONDS = 1.0
# After this long without a request, the outputs that the script has not read are sent anyway.
_QUIET_SECONDS = 30.0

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
    """What a forward pass leaves for its backward pass. It has those weights by key, and those arguments by place, that need gradients."""

    outputs: list[torch.Tensor]
    weights: dict[int, torch.Tensor]
    arguments: dict[int, torch.Tensor]


class Trainer:
    def __init__(self, connection: Connection, listener: Listener, device: torch.device) -> None:
        self._connection = connection
        self._neighbours = Neighbours(listener, connection)
        self._device = device
        self._tensors: dict[int, torch.Tensor] = {}
        self._copies: dict[int, Copy] = {}
        self._graphs: dict[int, Graph] = {}
        # The outputs that the script may still ask for, by their call.
        self._outputs: dict[int, dict[int, torch.Tensor]] = {}
        # The sums of gradients that it holds for the script, by their ids and then by key.
        self._held: dict[int, dict[int, torch.Tensor]] = {}
        self._arrivals = Arrivals(self._neighbours, {}, [], [], device)
        self._rendezvous: Rendezvous | None = None
        self._reading_seconds = 0.0

    def serve(self) -> None:
        handlers: dict[str, Callable[[Header, list[bytes], list[torch.Tensor]], Reply]] = {
            "trial": self._trial,
            "probe": self._probe,
            "forward": self._forward,
            "backward": self._backward,
            "output": lambda request, *_: self._send_outputs(request["call"], [request["place"]]),
            "settle": self._settle,
            "invite": self._invite,
            "lane": self._open_lane,
        }
        hello = {"type": "hello", "environment": environment_of(self._device), "machine": this_machine()}
        self._connection.send({**hello, "hasGpu": self._device.type == "cuda"}, self._device)
        while True:
            # The script may read its last outputs long after this trainer has left.
            if any(self._outputs.values()) and not self._connection.has_input(_QUIET_SECONDS):
                for call, outputs in self._outputs.items():
                    self._send_outputs(call, list(outputs))
            request = self._connection.receive()
            if request["type"] == "import":
                _import_early(request["names"])
                continue
            began, self._reading_seconds = time.perf_counter(), 0.0
            blobs = [self._connection.read(length) for length in request["blobs"]]
            tensors = self._take(request)
            try:
                reply, tensors = _answer(handlers[request["type"]], request, blobs, tensors)
                self._await_tensors()
            except BrokenChain:
                self._leave_chain(request)
                reply, tensors = {"isBroken": True}, []
            if self._device.type == "cuda":
                torch.cuda.current_stream().synchronize()
            times = {"seconds": time.perf_counter() - began - self._reading_seconds, "readingSeconds": self._reading_seconds}
            self._connection.send({**reply, **times, "type": "done", "id": request["id"]}, self._device, tensors)

    def _take(self, request: Header) -> list[torch.Tensor]:
        """Frees what the script has freed, makes room for the module's new values, and returns the request's other tensors."""
        stores: dict[str, dict[int, Any]] = {
            "tensor": self._tensors,
            "module": self._copies,
            "graph": self._graphs,
            "outputs": self._outputs,
            "held": self._held,
        }
        for store, key in request["freed"]:
            stores[store].pop(key, None)
        count = len(request["forms"]) - sum(relayed_form is None for *_, relayed_form in request["updates"])
        tensors = [self._connection.read_into(allocate(form, self._device), form) for form in request["forms"][:count]]
        forms, arriving = iter(request["forms"][count:]), []
        for key, is_parameter, has_moved, relayed_form in request["updates"]:
            form = relayed_form or next(forms)
            if key not in self._tensors:
                self._tensors[key] = nn.Parameter(allocate(form, self._device), False) if is_parameter else allocate(form, self._device)
            elif has_moved:
                # Earlier graphs keep the old memory, as they do in the script.
                self._tensors[key].data = allocate(form, self._device)
            arriving.append((self._tensors[key], form))
        relayed = [(self._tensors[key], form_of(self._tensors[key], self._device)) for key in request.get("relayed", ())]
        # The weights of a backward pass come from the script itself.
        route = request["route"] if "relayed" in request else {}
        self._arrivals = Arrivals(self._neighbours, route, arriving, relayed, self._device)
        return tensors

    def _await_tensors(self, needed: torch.Tensor | None = None, leaving: int = 0) -> None:
        began = time.perf_counter()
        self._arrivals.wait(needed, leaving)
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
        keys = self._copies[request["module"]].keys
        weights = [self._tensors[key] for key in keys]
        places = {id(tensor): place for place, tensor in enumerate([*weights, *arguments.tensors])}
        outputs = list(map(plain, part.tensors))
        if any(output.requires_grad for output in outputs):
            trained = {key: weight for key, weight in zip(keys, weights, strict=True) if weight.requires_grad}
            self._graphs[request["id"]] = Graph(outputs, trained, {place: t for place, t in enumerate(tensors) if t.requires_grad})
        if request["deferred"]:
            self._outputs[request["id"]] = {place: output.detach() for place, output in enumerate(outputs) if place in request["deferred"]}
        used = [places[key] for key in [*part.trace.used, *map(id, outputs)] if key in places]
        reply = {
            "signature": part.signature,
            "numbers": part.numbers,
            "denominators": part.denominators,
            "used": used,
            "unseen": _unseen_sources([*weights, *tensors], set(used), outputs),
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
        holds = "holdAs" in request
        with contextlib.nullcontext(None) if holds else self._summing(request) as summing:
            graph = self._graphs.pop(request["call"]) if request["isLast"] else self._graphs[request["call"]]
            # After an error, the sum is gone, and the script repeats its passes.
            held = {} if request["held"] is None else self._held.pop(request["held"])

            def take(key: int, gradient: torch.Tensor) -> None:
                total = held.pop(key).add_(gradient) if key in held else gradient
                if summing is None:
                    held[key] = total
                else:
                    summing.add(key, total)

            of_arguments = _run_backward(graph, request, directions, take)
            if summing is None:
                self._held[request["holdAs"]] = held
            else:
                summing.add_all(held)
        return {"places": list(of_arguments)}, list(of_arguments.values())

    def _settle(self, request: Header, *_: object) -> Reply:
        with self._summing({**request, "route": {"token": None, "up": None, "down": None, "hasLaneUp": False}}) as summing:
            summing.add_all(self._held.pop(request["held"]))
        return {}, []

    @contextlib.contextmanager
    def _summing(self, request: Header) -> Iterator[Summing]:
        route = request["route"]
        up, down = self._neighbours.get(route["up"]), None if route["down"] is None else self._neighbours.get(route["down"])
        is_chained = route["up"] is not None or down is not None
        summing = Summing(up, down, {"id": request["id"], "token": route["token"]}, self._device, is_chained, route["hasLaneUp"])
        try:
            yield summing
        except BaseException:
            self._leave_chain(request)
            summing.finish()
            raise
        began = time.perf_counter()
        if not summing.finish():
            raise BrokenChain
        self._reading_seconds += time.perf_counter() - began

    def _leave_chain(self, request: Header) -> None:
        route = request.get("route", {})
        self._neighbours.close(route.get("up"), route.get("down"))

    def _invite(self, *_: object) -> Reply:
        self._rendezvous = Rendezvous(spans_nodes=False)
        return {"invitation": self._rendezvous.invitation}, []

    def _open_lane(self, request: Header, *_: object) -> Reply:
        try:
            self._neighbours.get(request["edge"]).adopt(Lane(request["invitation"], request["rank"], self._device))
        except Exception as error:
            return {"error": reason_of(error)}, []
        return {}, []


def _import_early(names: list[str]) -> None:
    for name in names:
        # The script may not use the library in a module. If it does, loading that module reports the error.
        with contextlib.suppress(Exception):
            importlib.import_module(name)


def _answer(handler: Callable[..., Reply], *given: object) -> Reply:
    try:
        return handler(*given)
    except Doubt as doubt:
        return {"doubt": str(doubt), "mayPass": doubt.may_pass}, []
    except UnfitError as error:
        return {"unfit": str(error)}, []
    except ConnectionError:
        raise
    except Exception as error:
        return {"error": describe_error(error)}, []


def _unseen_sources(tensors: list[torch.Tensor], used: set[int], outputs: list[torch.Tensor]) -> list[int]:
    """Returns the places of the tensors that get a gradient although no operator has read them, as with a custom function's own kernel."""
    others = {id(tensor): place for place, tensor in enumerate(tensors) if tensor.requires_grad and place not in used}
    leaves = {id(node.variable) for node in graph_nodes(outputs) if hasattr(node, "variable")} if others else set()
    return [place for key, place in others.items() if key in leaves]


def _run_backward(
    graph: Graph, request: Header, directions: list[torch.Tensor], take: Callable[[int, torch.Tensor], None]
) -> dict[int, torch.Tensor]:
    """Gives `take` each weight's gradient as soon as it is ready, and returns those of the arguments."""

    def on_ready(key: int, weight: torch.Tensor) -> None:
        gradient, weight.grad = weight.grad, None
        if gradient is not None:
            take(key, gradient)

    # A later call may have frozen a weight of this graph.
    hooks = [w.requires_grad_().register_post_accumulate_grad_hook(functools.partial(on_ready, key)) for key, w in graph.weights.items()]
    try:
        torch.autograd.backward([graph.outputs[place] for place in request["places"]], directions, retain_graph=request["keepsGraph"])
        return {place: tensor.grad for place, tensor in graph.arguments.items() if tensor.grad is not None}
    finally:
        for hook in hooks:
            hook.remove()
        for tensor in graph.arguments.values():
            tensor.grad = None


def serve(connection: Connection, listener: Listener, device: torch.device) -> NoReturn:
    """Answers one script until its connection ends."""
    # The script's own part shows each warning.
    warnings.simplefilter("ignore")
    watch_undispatched_methods(lambda *given: active_traces[-1].note_method(*given) if active_traces else None)
    with contextlib.suppress(ConnectionError):
        Trainer(connection, listener, device).serve()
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
    serve(Connection(listener.accept(), _HEARTBEAT_SECONDS), listener, device)
