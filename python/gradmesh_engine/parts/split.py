"""What a part of a split model holds, and how it reaches the other parts of its replica."""

import math
from dataclasses import dataclass

import torch
from torch import nn

from ..compat.torch import BatchNorm
from ..errors import UsageError, examples
from ..node.channel import Channel, bytes_of
from ..node.replies import ModuleDescription, Receive, Send
from ..node.settings import PartSpec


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


def describe_pieces(description: ModuleDescription, trained: list[Piece], index: int) -> None:
    """Adds `whole` and `copy` of a `TensorLayout` to the reply to `open`. The last statistic is the part's own if it tracks the usage."""
    for entry, piece in zip(description["parameters"], trained, strict=True):
        if piece.rows is not None:
            entry["whole"] = {"shape": list(piece.parameter.shape), "row": piece.rows.start}
        if piece.is_copy:
            entry["copy"] = True
    if index > 0:
        for entry in description["statistics"][:-1]:
            entry["copy"] = True


def sum_of_squares(tensors: list[torch.Tensor]) -> float:
    """A float32 norm of many millions of values is inexact on a CPU, so it takes them in ranges."""
    norms = [torch.linalg.vector_norm(values) for tensor in tensors for values in tensor.flatten().split(2**20 if tensor.is_cpu else 2**30)]
    return float(torch.stack(norms).double().square().sum()) if norms else 0.0


class Peers:
    """Sends messages to the other parts of the replica, in order. Only the thread that answers a request may use it, or autograd's.

    Its methods raise `AbortedError` once the generation has ended.
    """

    def __init__(self, channel: Channel, part: PartSpec) -> None:
        self.index: int = part["index"]
        self.count: int = part["count"]
        self.channel = channel

    def send(self, part: int, data: bytes | bytearray, wait: bool = False) -> None:
        """Queues the data in the trainer. With `wait`, it keeps pace with the receiver instead, so that nothing piles up there."""
        self.channel.call("send", Send(part=part, wait=wait), data)

    def receive(self, part: int) -> bytes:
        return self.channel.call("receive", Receive(part=part))

    def gather(self, data: bytes) -> list[bytes]:
        """Returns the data of all parts by their index. All of them must call it."""
        for part in range(self.count):
            if part != self.index:
                self.send(part, data)
        return [data if part == self.index else self.receive(part) for part in range(self.count)]

    def all_gather(self, values: torch.Tensor) -> torch.Tensor:
        """Like `gather` for a vector on the host. The result has a row for each part."""
        return torch.stack([torch.frombuffer(bytearray(data), dtype=values.dtype) for data in self.gather(bytes_of(values))])
