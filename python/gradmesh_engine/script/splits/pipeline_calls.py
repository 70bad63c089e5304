"""Makes a script's calls of its model pass through the stages of a pipeline.

Within a micro-batch, only the last stage gets the model's output. The other stages get placeholders at once, so their scripts move on to
the next micro-batch, and their backward passes follow in the order of the 1F1B schedule. Any other call gives all stages the real output.
"""

import contextlib
from collections import OrderedDict
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch import nn

from ...compat.torch_tensors import TreeSpec, tree_flatten, tree_leaves, tree_unflatten
from ...errors import AbortedError, PeerLostError, UsageError
from ...model.buffers import restoring_values
from ...node.channel import Message
from ...parts.calls import Arguments, constant_like
from ...parts.cuts import Plan
from ...parts.link import Link, Packet
from ...parts.schedule import Schedule
from ...parts.section import Section
from ...parts.split import Peers
from ...parts.tied import TiedParameters
from ...parts.trace import SkippedProducts

# The number of shapes of inputs for which the form of the output is remembered.
_MAX_SKETCHES = 4096
_PLAIN = (bool, int, float, str, type(None))


class PipelineCalls:
    def __init__(self, model: nn.Module, plan: Plan, peers: Peers, link: Link, device: torch.device) -> None:
        self._model, self._link, self._device = model, link, device
        self._index, self._last = peers.index, peers.count - 1
        self._section = Section(model, plan, peers.index, device)
        self.tied = TiedParameters(model, plan, peers.index, link, device)
        self._unseen = list(plan.unseen_tensors(model).values())
        self._borrowed_sums: dict[nn.Parameter, torch.Tensor] = {}
        self._sketches: OrderedDict[str, tuple[list[Any], TreeSpec]] = OrderedDict()
        self._schedule = Schedule(link, peers.index, peers.count, device, self._drop_placeholder_gradients, self._take_gradients)
        self._is_in_micro_batch = False
        # The mean loss and the weight of each micro-batch that has been finished since the last one ended.
        self._finished: list[tuple[float, float]] = []
        # What the finished calls of the current micro-batch have been given.
        self._arguments: list[Any] = []
        # Whether the generation has ended during the current micro-batch, which the script then finishes with placeholders.
        self.is_interrupted = False

    def call(self, proceed: Callable[[Arguments], Any], arguments: Arguments) -> Any:
        if any(type(leaf).__name__.endswith("Cache") for leaf in tree_leaves(arguments)):
            raise UsageError("with --pipeline, no stage has the whole cache of keys and values; pass use_cache=False to generate()")
        is_training = self._is_in_micro_batch and torch.is_grad_enabled()
        try:
            if not self.is_interrupted:
                output = self._forward(proceed, arguments, is_training)
                if not is_training:
                    return self._share(output, proceed, arguments)
                self._arguments += tree_leaves(arguments)
                if self._index == self._last:
                    return output
        except AbortedError:
            if not self._is_in_micro_batch:
                raise PeerLostError from None
            self.is_interrupted = True
        leaves, structure = self._sketch(proceed, arguments)
        return tree_unflatten([_placeholder(leaf, self._device, is_training) for leaf in leaves], structure)

    @property
    def has_given_placeholders(self) -> bool:
        return bool(self._arguments) and self._index < self._last

    def check_gradient_input(self, tensor: Any) -> None:
        """A backward pass to chosen tensors would end at the start of the last stage."""
        if any(tensor is argument for argument in self._arguments):
            raise UsageError("with --pipeline, no stage can compute the gradient of the model's input; use --shard")
        if self._arguments and isinstance(tensor, nn.Parameter):
            raise UsageError("with --pipeline, torch.autograd.grad() and backward(inputs=...) miss the earlier stages; use loss.backward()")

    def begin_micro_batch(self, add_gradients: Callable[[float], None]) -> None:
        """`add_gradients` takes the gradients of one micro-batch from this stage's parameters, and gets that micro-batch's weight."""
        self._is_in_micro_batch = True
        self._add_gradients = add_gradients

    def end_micro_batch(self, loss: float, weight: float, is_last: bool) -> list[tuple[float, float]]:
        """Returns the loss and the weight of the micro-batches that this stage has finished. With `is_last`, none remains unfinished."""
        self._is_in_micro_batch = False
        self._arguments.clear()
        if self.is_interrupted:
            raise AbortedError
        self._schedule.end_micro_batch({"loss": loss, "weight": weight})
        if is_last:
            self._schedule.flush()
        finished, self._finished = self._finished, []
        return finished

    def return_tied_gradients(self, add: Callable[[str, slice, torch.Tensor], None]) -> None:
        for parameter in self.tied.borrowed:
            total = self._borrowed_sums.pop(parameter, None)
            parameter.grad = None if total is None else total.to(parameter.dtype)
        self.tied.return_gradients(add)

    def reset(self) -> None:
        """Forgets the current step, and what other stages have been sent."""
        self._is_in_micro_batch = self.is_interrupted = False
        self._schedule.reset()
        self._finished.clear()
        self._arguments.clear()
        self._borrowed_sums.clear()
        self.tied.reset()

    def _forward(self, proceed: Callable[[Arguments], Any], arguments: Arguments, is_training: bool) -> Any:
        self.tied.lend(self.tied.versions())
        checksum = _checksum(arguments)

        def run_section(received: Packet | None) -> Any:
            if received is not None and received.header["checksum"] != checksum:
                raise UsageError(
                    "the stages call the model with different inputs; with --pipeline, only the last stage gets its output within a "
                    "micro-batch, unless the call is under torch.no_grad()"
                )
            with torch.set_grad_enabled(is_training):
                output = self._section.run(partial(proceed, arguments), received)
            if isinstance(output, Packet):
                output.header["checksum"] = checksum
            return output

        return self._schedule.forward(run_section, is_training)

    def _drop_placeholder_gradients(self) -> None:
        """The script's loss may use these parameters, and has then given them gradients that it has computed from placeholders."""
        for tensor in self._unseen:
            tensor.grad = None

    def _take_gradients(self, outcome: Message) -> None:
        weight = outcome["weight"]
        self._add_gradients(weight)
        for parameter in self.tied.borrowed:
            gradient, parameter.grad = parameter.grad, None
            if gradient is not None and weight > 0 and parameter in self._borrowed_sums:
                self._borrowed_sums[parameter].add_(gradient, alpha=weight)
            elif gradient is not None and weight > 0:
                self._borrowed_sums[parameter] = gradient.to_dense().float().mul_(weight)
        self._finished.append((outcome["loss"], weight))

    def _share(self, output: Any, proceed: Callable[[Arguments], Any], arguments: Arguments) -> Any:
        """Gives all stages the last one's output and random state. Objects such as a cache become None, because it has only a part."""
        if self._index == self._last:
            leaves, structure = tree_flatten(output)
            tensors = [leaf for leaf in leaves if isinstance(leaf, torch.Tensor)]
            header = {"leaves": [{} if isinstance(leaf, torch.Tensor) else _plain(leaf) for leaf in leaves]}
            for stage in range(self._last):
                self._link.send(stage, Packet(header, [torch.get_rng_state(), *tensors]))
        else:
            # The gradients of earlier micro-batches may be ahead of the output.
            self._schedule.flush()
            structure, packet = self._sketch(proceed, arguments)[1], self._link.receive(self._last)
            header, tensors = packet.header, [tensor.to(self._device, non_blocking=True) for tensor in packet.tensors[1:]]
            torch.set_rng_state(packet.tensors[0])
        remaining = iter(tensors)
        return tree_unflatten([next(remaining) if leaf == {} else leaf for leaf in header["leaves"]], structure)

    def _sketch(self, proceed: Callable[[Arguments], Any], arguments: Arguments) -> tuple[list[Any], TreeSpec]:
        """Returns the form of the model's output without asking another stage. Its tensors are on the meta device."""
        inputs = [(leaf.shape, leaf.dtype) if isinstance(leaf, torch.Tensor) else _plain(leaf) for leaf in tree_leaves(arguments)]
        key = repr((list(arguments), inputs, self._model.training, torch.is_autocast_enabled(self._device.type)))
        if key not in self._sketches:
            with self._sketching():
                leaves, structure = tree_flatten(proceed(arguments))
            if structure.is_leaf() and not isinstance(leaves[0], torch.Tensor):
                raise UsageError(f"the model returns a {type(leaves[0]).__name__}; with --pipeline, return tensors in a tuple or a dict")
            self._sketches[key] = [leaf.to("meta") if isinstance(leaf, torch.Tensor) else _plain(leaf) for leaf in leaves], structure
            if len(self._sketches) > _MAX_SKETCHES:
                self._sketches.popitem(last=False)
        return self._sketches[key]

    @contextlib.contextmanager
    def _sketching(self) -> Iterator[None]:
        buffers = restoring_values(self._model, dict(self._model.named_buffers()))
        generators = torch.random.fork_rng([self._device] if self._device.type == "cuda" else [])
        self._section.is_sketching = True
        try:
            with buffers, generators, torch.no_grad(), SkippedProducts():
                yield
        finally:
            self._section.is_sketching = False


def _plain(leaf: Any) -> Any:
    return leaf if isinstance(leaf, _PLAIN) else None


def _placeholder(leaf: Any, device: torch.device, requires_grad: bool) -> Any:
    if not isinstance(leaf, torch.Tensor):
        return torch.nan if isinstance(leaf, float) else leaf
    if leaf.is_floating_point():
        return torch.full((), torch.nan, dtype=leaf.dtype, device=device, requires_grad=requires_grad).expand(leaf.shape).clone()
    return constant_like(leaf, 0, device).clone()


def _checksum(arguments: Arguments) -> int:
    """Floats may differ slightly between machines, and one that is computed from a placeholder gives a loss of NaN."""
    tensors = [leaf for leaf in tree_leaves(arguments) if isinstance(leaf, torch.Tensor)]
    return sum(int(tensor.sum()) for tensor in tensors if not (tensor.is_floating_point() or tensor.is_complex()))
