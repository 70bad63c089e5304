"""`--shard` for a model's file. Each part holds some rows of every parameter, and computes some of the samples of every batch."""

import math

import torch

from ..node.channel import Message
from ..parts.fsdp import ShardDriver
from ..parts.split import Peers, Piece, Split, StepGradients, sharded_pieces
from .objective import Result
from .runner import Runner


class Sharded(Split):
    divides_batch = True

    def __init__(self, runner: Runner, settings: Message, peers: Peers) -> None:
        super().__init__(runner, settings, peers)
        self.pieces = sharded_pieces(runner.model, peers.index, peers.count)
        self._driver = ShardDriver(peers, runner.device, self._add_gradient)
        self._is_sharded = False
        self._gradients: StepGradients | None = None

    def hold(self, values: dict[str, torch.Tensor]) -> None:
        if not self._is_sharded:
            self._is_sharded = True
            self._driver.shard(self.runner.model, self.pieces, lambda piece: values[piece.name], keeps_root=True)
            return
        for piece in self.pieces:
            if piece.name in values:
                self._driver.hold(piece, values[piece.name])

    def join(self, request: Message) -> None:
        self._driver.join(request)

    def step(self, batch: Message, gradients: StepGradients) -> list[Result]:
        self._gradients = gradients
        used_before = set(gradients.used)
        self._driver.group.check()
        with self._driver.group.computing():
            results = self._compute(batch, training=True)
            for result in results:
                # The scores of a language model are among the largest tensors of a step.
                result.scores = None
                # This part's samples may have no labels, or may pass through no trained layer.
                if result.loss_sum.requires_grad:
                    torch.autograd.backward(result.loss_sum * gradients.loss_scale)
            _, used = self._driver.end_micro_batch()
        gradients.used = used_before | {piece.name for piece in used}
        return results

    def evaluate(self, batch: Message) -> list[Result]:
        self._driver.group.check()
        with self._driver.group.computing():
            results = self._compute(batch, training=False)
            self._driver.end_micro_batch()
        return results

    def sum(self, values: torch.Tensor) -> torch.Tensor:
        with self._driver.group.computing():
            return self._driver.group.sum(values)

    def _compute(self, batch: Message, training: bool) -> list[Result]:
        """Returns the result for this part's samples, or nothing if it has none."""
        own = self._own_samples(batch)
        if not own["ids"]:
            return []
        upcoming = [self._own_samples(later) for later in batch.get("upcoming", [])]
        own["upcoming"] = [later for later in upcoming if later["ids"]]
        return [self.runner.compute(self.runner.batch(own), own, training)]

    def _own_samples(self, batch: Message) -> Message:
        share = self._driver.share_of(len(batch["ids"]))
        own = batch | {"ids": batch["ids"][share]}
        if "inputs" in batch:
            own["count"] = len(own["ids"])
            own["inputs"] = {name: _rows(entry, share) for name, entry in batch["inputs"].items()}
        if "labels" in batch:
            own["labels"] = _rows(batch["labels"], share)
        return own

    def _add_gradient(self, piece: Piece, rows: torch.Tensor) -> None:
        assert self._gradients is not None
        if rows.numel() > 0:
            self._gradients.add(piece.name, rows)


def _rows(entry: Message, rows: slice) -> Message:
    """Narrows the description of a tensor in shared memory, whose elements have four bytes."""
    count, row_shape = rows.stop - rows.start, entry["shape"][1:]
    row_size = math.prod(row_shape)
    place = entry.get("place")
    if place:
        place = place | {"byteOffset": place["byteOffset"] + 4 * row_size * rows.start, "length": row_size * count}
    return entry | {"shape": [count, *row_shape], "place": place}
