"""Puts together what `training_step` has returned for the parts of a batch, for `on_train_batch_end`."""

from collections.abc import Mapping
from typing import Any

import torch

from gradmesh_engine.compat import lightning as compat
from gradmesh_engine.interface import Computation, Job, Step, report_difference

from .._adapters.common import can_travel, takes_steps_together
from .._adapters.own_code import own_methods, uses_of_argument
from ._checks import hook_owners


class BatchOutputs:
    """Only the outputs that a hook may read travel between the trainers."""

    def __init__(self, trainer: Any, job: Job) -> None:
        self._job, self._device = job, trainer.strategy.root_device
        self._keys: set[str | None] = set()
        for owner in hook_owners(trainer):
            if "on_train_batch_end" in own_methods(owner):
                self._keys |= uses_of_argument(owner.on_train_batch_end, 2 if isinstance(owner, compat.callbacks.Callback) else 0)
        self._keys.discard("loss")
        self.are_read = bool(self._keys)
        self._parts: list[dict[str, Any]] = []
        self._warned: set[str] = set()

    def begin_step(self) -> None:
        self._parts = []

    def add(self, computing: Computation, output: Any) -> None:
        # With ranks, the hooks get the batches of the first.
        if not (self._keys and isinstance(output, Mapping)) or computing.micro_batch.rank:
            return
        values = {}
        for key in (key for key in output if key != "loss" and self._keys & {key, None}):
            value = output[key].detach() if isinstance(output[key], torch.Tensor) else output[key]
            if not self._job.is_split and can_travel(value):
                values[key] = value
            else:
                self._warn(key)
        step, micro_batch = computing.step, computing.micro_batch
        place = {"attempt": step.attempts, "batch": step.batch_index, "offset": computing.offset, "size": len(micro_batch.positions)}
        self._parts.append({**place, "whole": computing.weights.batch_size(micro_batch), "values": values})

    def gather(self, step: Step) -> None:
        """All trainers must call it after the step's micro-batches."""
        self._parts = [part for part in self._parts if part["attempt"] == step.attempts]
        if self._keys and takes_steps_together() and not self._job.is_split:
            self._parts = [part for own in self._job.gather(self._parts) for part in own]
        self._parts.sort(key=lambda part: part["offset"])

    def of_batch(self, index: int) -> dict[str, Any]:
        """Returns the outputs for one of the step's accumulated batches, without the loss."""
        parts = [part for part in self._parts if part["batch"] == index * (self._job.ranks or 1)]
        outputs = {}
        for key in dict.fromkeys(key for part in parts or self._parts for key in part["values"]):
            own = [part for part in parts if key in part["values"]]
            values, sizes = [part["values"][key] for part in own], [part["size"] for part in own]
            if not own or sum(sizes) < own[0]["whole"]:
                self._warn(key)
            if own:
                outputs[key] = self._joined(key, values, sizes)
        return outputs

    def _joined(self, key: str, values: list[Any], sizes: list[int]) -> Any:
        first, pairs = values[0], list(zip(values, sizes, strict=True))
        if len(values) == 1 or all(value is None for value in values):
            return first
        if all(isinstance(value, torch.Tensor) and value.shape == (size, *first.shape[1:]) for value, size in pairs):
            device = self._device if any(value.device == self._device for value in values) else first.device
            return torch.cat([value.to(device) for value in values])
        if all(isinstance(value, list) and len(value) == size for value, size in pairs):
            return [item for value in values for item in value]
        # A number could be a sum or a mean.
        self._warn(key)
        return first

    def _warn(self, key: str) -> None:
        if key not in self._warned:
            self._warned.add(key)
            report_difference(
                f"on_train_batch_end gets the output {key!r} for only a part of the samples; "
                "use self.log for a number, or let training_step return a small tensor with one row for each sample"
            )
