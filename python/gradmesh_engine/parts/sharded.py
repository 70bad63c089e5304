"""`--shard` for a model's file. Each part holds some rows of every parameter, and computes some of the samples of every batch."""

import math
from functools import partial
from typing import Any

import torch

from ..batches import tensors_in
from ..channel import Message
from ..objective import Result
from ..runner import Runner
from .fsdp import ShardedModule, pieces_of
from .shard_group import ShardGroup
from .split import Mates, Split, StepGradients


class Sharded(Split):
    divides_batch = True

    def __init__(self, runner: Runner, settings: Message, mates: Mates) -> None:
        super().__init__(runner, settings, mates)
        self.pieces = pieces_of(runner.model, mates.index, mates.count)
        self._group = ShardGroup(mates, runner.device)
        self._module: ShardedModule | None = None
        self._output: Any = None

    def hold(self, values: dict[str, torch.Tensor]) -> None:
        if self._module is not None:
            for name, tensor in values.items():
                self._module.hold(name, tensor)
            return
        self._module = ShardedModule(self.runner.model, self._group, lambda piece: values[piece.name], keeps_root=True)
        self.runner.model.register_forward_hook(self._keep_output)
        for piece in self.pieces:
            if piece.parameter.requires_grad:
                self._module.parameter(piece.name).register_post_accumulate_grad_hook(partial(self._collect, piece.name))

    def join(self, request: Message) -> None:
        if self._module is not None:
            self._module.forget_calls()
        self._group.connect(request)

    def step(self, batch: Message, gradients: StepGradients) -> list[Result]:
        module = self._module
        assert module is not None
        self._gradients, used_before = gradients, set(gradients.used)
        self._group.check()
        with self._group.computing():
            result, counts = self._compute(batch, training=True)
            module.weight = float(counts)
            loss, self._output = self._loss_of(result), None
            # The scores of a language model are among the largest tensors of a step.
            result.scores = None
            (loss if gradients.loss_scale == 1 else loss * gradients.loss_scale).backward()
            usage = self._group.sum(module.take_usage())
        gradients.used = used_before | module.used_by_any(usage)
        return [result] * counts

    def evaluate(self, batch: Message) -> list[Result]:
        module = self._module
        assert module is not None
        self._group.check()
        with self._group.computing():
            result, counts = self._compute(batch, training=False)
            self._output = None
            module.reshard()
            usage = self._group.sum(module.take_usage())
        module.used_by_any(usage)
        return [result] * counts

    def sum(self, values: torch.Tensor) -> torch.Tensor:
        with self._group.computing():
            return self._group.sum(values)

    def _compute(self, batch: Message, training: bool) -> tuple[Result, bool]:
        """Also returns whether the result counts. A part without samples still has to take part, so it computes another part's."""
        own = self._own_samples(batch)
        own["upcoming"] = [self._own_samples(later) for later in batch.get("upcoming", [])]
        return self.runner.compute(self.runner.batch(own), own, training), len(self._range(batch)) > 0

    def _range(self, batch: Message) -> range:
        count, index = len(batch["ids"]), self.mates.index
        return range(count * index // self.mates.count, count * (index + 1) // self.mates.count)

    def _own_samples(self, batch: Message) -> Message:
        samples = self._range(batch) or range(1)
        own = batch | {"ids": batch["ids"][samples.start : samples.stop]}
        if "inputs" in batch:
            own |= {"count": len(samples), "inputs": {name: _rows(entry, samples) for name, entry in batch["inputs"].items()}}
        return own | ({"labels": _rows(batch["labels"], samples)} if "labels" in batch else {})

    def _loss_of(self, result: Result) -> torch.Tensor:
        """The loss of samples without labels may not depend on the module, whose backward pass the other parts wait for."""
        if result.loss_sum.grad_fn is None and result.denominator == 0:
            return sum(tensor.sum() for tensor in tensors_in(self._output) if tensor.requires_grad) * 0
        return result.loss_sum

    def _keep_output(self, _module: Any, _inputs: Any, output: Any) -> None:
        self._output = output

    def _collect(self, name: str, parameter: Any) -> None:
        gradient, parameter.grad = parameter.grad._local_tensor, None
        if gradient.numel() > 0:
            self._gradients.add(name, gradient)


def _rows(entry: Message, rows: range) -> Message:
    """Narrows the description of a tensor in shared memory, whose elements have four bytes."""
    size, place = math.prod(entry["shape"][1:]), entry.get("place")
    narrowed = place and place | {"byteOffset": place["byteOffset"] + 4 * size * rows.start, "length": size * len(rows)}
    return entry | {"shape": [len(rows), *entry["shape"][1:]], "place": narrowed}
