"""`--shard` for a model's file. Each part holds some rows of every parameter, and computes some of the samples of every batch."""

import math

import torch

from ..node.protocol import BatchSpec, Evaluate, Join, SharedTensor, Step
from ..node.replies import Empty
from ..parts.fsdp import ShardDriver
from ..parts.split import Piece, sharded_pieces
from .objective import Result
from .runner import Runner
from .split_training import PartTraining


class ShardedTraining(PartTraining):
    _divides_batch = True

    def _split(self, runner: Runner) -> list[Piece]:
        self._driver = ShardDriver(self._peers, runner.device, self._add_gradient)
        self._is_sharded = False
        return sharded_pieces(runner.model, self._peers.index, self._peers.count)

    def _hook_gradients(self) -> None:
        """The driver passes them to `_add_gradient`, once the parts have summed them."""

    def _hold(self, values: dict[str, torch.Tensor]) -> None:
        if not self._is_sharded:
            self._is_sharded = True
            self._driver.shard(self._runner.model, self._pieces, lambda piece: values[piece.name], keeps_root=True)
            return
        for piece in self._pieces:
            if piece.name in values:
                self._driver.hold(piece, values[piece.name])

    def join(self, request: Join) -> Empty:
        self._driver.join(request)
        return {}

    def _forward_backward_part(self, request: Step) -> list[Result]:
        used_before = set(self._sum.used)
        self._driver.group.check()
        with self._driver.group.computing():
            results = self._compute(request.batch, training=True)
            for result in results:
                # The scores of a language model are among the largest tensors of a step.
                result.scores = None
                # This part's samples may have no labels, or may pass through no trained layer.
                if result.loss_sum.requires_grad:
                    torch.autograd.backward(result.loss_sum * self._loss_scale)
            _, used = self._driver.end_micro_batch()
        # A piece that no part has used may have got zeros.
        self._sum.used = used_before | {index for index, piece in enumerate(self._parameters.pieces) if piece in used}
        return results

    def _forward(self, request: Evaluate) -> list[Result]:
        self._driver.group.check()
        with self._runner.evaluating(), self._driver.group.computing():
            results = self._compute(request.batch, training=False)
            self._driver.end_micro_batch()
        return results

    def _sum_over_parts(self, values: torch.Tensor) -> torch.Tensor:
        with self._driver.group.computing():
            return self._driver.group.sum(values)

    def _compute(self, batch: BatchSpec, training: bool) -> list[Result]:
        """Returns the result for this part's samples, or nothing if it has none."""
        own = self._own_samples(batch)
        if not own["ids"]:
            return []
        upcoming = [self._own_samples(later) for later in batch.get("upcoming", [])]
        own["upcoming"] = [later for later in upcoming if later["ids"]]
        return [self._runner.compute(self._runner.batch(own), own, training)]

    def _own_samples(self, batch: BatchSpec) -> BatchSpec:
        share = self._driver.share_of(len(batch["ids"]))
        own = batch | {"ids": batch["ids"][share]}
        if "inputs" in batch:
            own["count"] = len(own["ids"])
            own["inputs"] = {name: _rows(entry, share) for name, entry in batch["inputs"].items()}
        if "labels" in batch:
            own["labels"] = _rows(batch["labels"], share)
        return own

    def _add_gradient(self, piece: Piece, rows: torch.Tensor) -> None:
        if rows.numel() > 0:
            self._sum.add(self._sum.indices[piece.name], rows, 1 / self._loss_scale)


def _rows(entry: SharedTensor, rows: slice) -> SharedTensor:
    """Narrows the description of a tensor in shared memory, whose elements have four bytes."""
    count, row_shape = rows.stop - rows.start, entry["shape"][1:]
    row_size = math.prod(row_shape)
    place = entry.get("place")
    if place:
        place = place | {"byteOffset": place["byteOffset"] + 4 * row_size * rows.start, "length": row_size * count}
    return SharedTensor(type=entry["type"], shape=[count, *row_shape], place=place)
