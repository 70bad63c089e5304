"""The interface between training.py and the two ways to split a model, which are in sharded.py and stages.py."""

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass

import torch
from torch import nn

from ..compat.torch import BatchNorm
from ..errors import UsageError, examples
from ..model_file.objective import Result
from ..model_file.runner import Runner
from ..node.channel import Channel, Message, bytes_of
from ..step.step_sum import StepSum


@dataclass(eq=False)
class Piece:
    """What a part holds of one parameter: all of it, or a range of its rows."""

    # The parameter's first name in the whole module.
    name: str
    # The parameter as the module was built with it, usually on the meta device. It has the whole shape, the type and `requires_grad`.
    parameter: nn.Parameter
    rows: slice | None = None
    # Whether another part holds the same values and answers for them in norms and checkpoints.
    is_copy: bool = False

    @property
    def shape(self) -> torch.Size:
        whole = self.parameter.shape
        return whole if self.rows is None else torch.Size([self.rows.stop - self.rows.start, *whole[1:]])


def rows_of(length: int, index: int, count: int) -> slice:
    """Divides rows as FSDP2 does. The last parts may get fewer, or none."""
    share = math.ceil(length / count)
    return slice(min(length, index * share), min(length, (index + 1) * share))


def sharded_pieces(model: nn.Module, index: int, count: int) -> list[Piece]:
    """Returns what a part holds of a module under `--shard`."""
    pieces = []
    for name, parameter in model.named_parameters():
        if parameter.ndim > 0:
            pieces.append(Piece(name, parameter, rows_of(len(parameter), index, count)))
        elif parameter.requires_grad:
            raise UsageError(f"the parameter '{name}' is a scalar, which FSDP2 cannot shard; give it the shape [1]")
        else:
            pieces.append(Piece(name, parameter, is_copy=index > 0))
    return pieces


def sharding_warnings(model: nn.Module) -> list[str]:
    """Returns warnings about layers whose results depend on how `--shard` divides a batch."""
    names = [name for name, layer in model.named_modules() if isinstance(layer, BatchNorm) and layer.training]
    if not names:
        return []
    return [
        f"with --shard, batch normalization in {examples(names, 3)} sees only each trainer's share of a batch, so the result differs "
        "from that of the whole model; use --pipeline, put these layers in evaluation mode, or replace them with GroupNorm"
    ]


def describe_pieces(description: Message, trained: list[Piece], index: int) -> None:
    """Adds `whole` and `copy` of a `TensorLayout` to the reply to `open`. The last statistic is the part's own if it tracks the usage."""
    for entry, piece in zip(description["parameters"], trained, strict=True):
        if piece.rows is not None:
            entry["whole"] = {"shape": list(piece.parameter.shape), "row": piece.rows.start}
        if piece.is_copy:
            entry["copy"] = True
    if index > 0:
        for entry in description["statistics"][: -1 if description["tracksUsage"] else None]:
            entry["copy"] = True


def sum_of_squares(tensors: list[torch.Tensor]) -> float:
    """A float32 norm of many millions of values is inexact on a CPU, so it takes them in ranges."""
    norms = [torch.linalg.vector_norm(values) for tensor in tensors for values in tensor.flatten().split(2**20 if tensor.is_cpu else 2**30)]
    return float(torch.stack(norms).double().square().sum()) if norms else 0.0


class Peers:
    """Sends messages to the other parts of the replica, in order. Only the thread that answers a request may use it, or autograd's.

    Its methods raise `AbortedError` once the generation has ended.
    """

    def __init__(self, channel: Channel, part: Message) -> None:
        self.index: int = part["index"]
        self.count: int = part["count"]
        self.channel = channel

    def send(self, part: int, data: bytes | bytearray, wait: bool = False) -> None:
        """Queues the data in the trainer. With `wait`, it keeps pace with the receiver instead, so that nothing piles up there."""
        self.channel.call("send", {"part": part, "wait": wait}, data)

    def receive(self, part: int) -> bytes:
        return self.channel.call("receive", {"part": part})

    def gather(self, data: bytes) -> list[bytes]:
        """Returns the data of all parts by their index. All of them must call it."""
        for part in range(self.count):
            if part != self.index:
                self.send(part, data)
        return [data if part == self.index else self.receive(part) for part in range(self.count)]


class StepGradients:
    """Adds to a step's sum by the names of the pieces."""

    def __init__(self, step_sum: StepSum) -> None:
        self._sum = step_sum
        self._indices = {slot.name: index for index, slot in enumerate(step_sum.slots)}
        # The factor by which the loss must be multiplied before the backward pass. `add` divides by it again.
        self.loss_scale = 1.0
        # Whether the current micro-batch is the step's last one.
        self.is_last = False

    @property
    def used(self) -> set[str]:
        """The pieces that have got a gradient in this step. The optimizer leaves the others alone."""
        return {self._sum.slots[index].name for index in self._sum.used}

    @used.setter
    def used(self, names: set[str]) -> None:
        self._sum.used = {self._indices[name] for name in names if name in self._indices}

    def add(self, name: str, gradient: torch.Tensor) -> None:
        self._sum.add(self._indices[name], gradient, 1 / self.loss_scale)

    def add_to_range(self, name: str, place: slice, values: torch.Tensor) -> None:
        """Adds gradients that another stage has computed to a range of a piece's flat sum."""
        index = self._indices[name]
        total = self._sum.sum_of(index).view(-1)
        total[place].add_(values.to(total.device), alpha=1 / self.loss_scale)
        self._sum.used.add(index)


class Split(ABC):
    """Computes with one part of `runner.model`, together with the replica's other parts.

    The constructor and `hold` need no other part. The module's buffers are real, and every part has all of them.
    """

    # The parameters that this part holds, trained or frozen, in the order of `named_parameters()`. The constructor sets it.
    pieces: list[Piece]
    # Whether each part computes some of the samples. Otherwise all samples pass through each part.
    divides_batch = False

    def __init__(self, runner: Runner, settings: Message, peers: Peers) -> None:
        self.runner, self.settings, self.peers = runner, settings, peers

    @abstractmethod
    def hold(self, values: dict[str, torch.Tensor]) -> None:
        """Makes the module compute with these tensors, without copying them if possible.

        They have the shapes and types of the pieces, and are on the device. The first call has all pieces. Later ones have the trained
        pieces, and come before each step and each evaluated batch, so that a copy can be refreshed.
        """

    def join(self, request: Message) -> None:  # noqa: B027
        """Starts a generation, possibly after an aborted computation. `request` has the replica's `folder`."""

    @abstractmethod
    def step(self, batch: Message, gradients: StepGradients) -> list[Result]:
        """Computes a micro-batch of the replica, and adds this part's gradients of its summed loss.

        `batch` is for `Runner.batch` and `Runner.compute`. Each sample must be in the results of exactly one part, of which only the
        numbers are read. It raises `AbortedError` if the generation ends or another part dies.
        """

    @abstractmethod
    def evaluate(self, batch: Message) -> list[Result]:
        """Like `step`, inside `Runner.evaluating`. The results have their `scores` and `labels` too, in the order of the samples."""

    def sum(self, values: torch.Tensor) -> torch.Tensor:
        """Sums a float64 vector on the host over the replica. All parts get the same bits."""
        parts = [torch.frombuffer(bytearray(data), dtype=torch.float64) for data in self.peers.gather(bytes_of(values))]
        return torch.stack(parts).sum(0)

    def report(self) -> Message:
        """Returns further fields for the `Outcome` of the computation that has just ended."""
        return {}
