"""The loops that a script sees. On their own they train in one process, and trainer.py makes them part of a job on a mesh."""

import contextlib
import math
import os
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch

from ..errors import UsageError
from ..program import seed_generators
from .attached import Attached
from .samples import Key, Samples, labelled_tokens

# The default of `mesh train --seed`, so that a script has the same order of samples with and without a mesh.
_DEFAULT_SEED = 1
_BATCHES_AHEAD = 4


@dataclass
class Position:
    """The numbers of steps and of epochs that are complete, and of the samples that are complete in the next epoch."""

    step: int = 0
    epoch: int = 0
    samples: int = 0


class Step:
    """One optimizer step. A loop over it gives this trainer's micro-batches, and leaves the whole batch's mean gradient in `grad`."""

    def __init__(self, job: "Job", number: int) -> None:
        self.number = number
        """The number of steps before this one, over all epochs."""
        self.weight: float = 0
        """The divisor of the current micro-batch's mean loss. Set it if that is not the number of samples or of labelled tokens."""
        self.loss = math.nan
        """After the inner loop: the mean loss of the whole batch, which is the same on all trainers."""
        self.is_complete = False
        self._batches = job._run_step(self)

    def __iter__(self) -> Iterator[Any]:
        return self._batches


class Job:
    """What `gradmesh.attach` returns."""

    def __init__(self, attached: Attached, seed: int = _DEFAULT_SEED) -> None:
        self.is_main = True
        """Whether this trainer is the one that should print and write files. That can change from one step to the next."""
        self._attached = attached
        self._seed = seed
        self._position = Position()
        self._epochs: int | None = None
        self._max_steps: int | None = None
        self._micro_batch_size: int | None = None
        self._epoch: int | None = None
        self._samples: Samples | None = None
        self._is_stopped = False
        self._output = "output"

    @property
    def step(self) -> int:
        """The number of steps whose gradients are complete, over all epochs."""
        return self._position.step

    @property
    def output_dir(self) -> str:
        """The folder for the files that the code after the last epoch writes. It becomes `output` in the run's folder."""
        os.makedirs(self._output, exist_ok=True)
        return self._output

    def epochs(self, count: int, max_steps: int | None = None) -> Iterator[int]:
        """Yields the numbers of the epochs, from 0 or from the epoch in which this trainer joins. `max_steps` can end them earlier."""
        if self._epochs is not None:
            raise UsageError("job.epochs() is called twice; a job has one loop over its epochs")
        self._epochs = _positive("the number of epochs", count)
        self._max_steps = None if max_steps is None else _positive("max_steps", max_steps)
        self._begin()
        while self._position.epoch < count and not self._is_over:
            self._epoch = epoch = self._position.epoch
            seed_generators(self._seed, "epoch", epoch)
            yield epoch
            if self._position.epoch == epoch and not self._is_over:
                raise UsageError(f"epoch {epoch + 1} ended before its last step; to end earlier, pass max_steps to job.epochs()")
        self._epoch = None
        self._end()

    def steps(self, loader: Any, micro_batch_size: int | None = None) -> Iterator[Step]:
        """Yields the steps of an epoch. The loader's batch size is that of all trainers together.

        `micro_batch_size` limits the number of samples that a trainer computes at once.
        """
        self._micro_batch_size = None if micro_batch_size is None else _positive("micro_batch_size", micro_batch_size)
        if self._epoch != self._position.epoch:
            raise UsageError("call job.steps(loader) once in each round of a loop over job.epochs(n)")
        if self._samples is None or self._samples.loader is not loader:
            self._use(Samples(loader, self._seed))
        while self._epoch == self._position.epoch and not self._is_over and self._wait_for_step():
            step = Step(self, self._position.step)
            yield step
            if not step.is_complete:
                raise UsageError("a step ended before its last micro-batch; loop over each step with 'for batch in step', to the end")
            self._attached.check_gradients_were_used()

    @property
    def _is_over(self) -> bool:
        return self._is_stopped or (self._max_steps is not None and self.step >= self._max_steps)

    def _parts(self, keys: list[Key]) -> list[list[Key]]:
        """Divides batches into micro-batches."""
        size = self._micro_batch_size or max(len(ids) for _, ids in keys)
        return [[(epoch, ids[start : start + size]) for start in range(0, len(ids), size)] for epoch, ids in keys]

    def _run_step(self, step: Step) -> Iterator[Any]:
        assert self._samples is not None
        self._attached.clear_gradients()
        yield from self._exchange(step, self._samples)
        position = self._position
        position.step += 1
        position.samples += self._samples.batch_size
        if position.samples >= self._samples.count:
            position.epoch, position.samples = position.epoch + 1, 0
        step.is_complete = True
        # The code after the inner loop must draw the same numbers on all trainers.
        seed_generators(self._seed, "update", position.step, cuda=self._attached.is_on_gpu)

    def _micro_batch(self, step: Step, samples: Samples, key: Key, later: list[list[Key]]) -> Iterator[Any]:
        """Yields one micro-batch, and leaves its weight and its mean loss in `step`."""
        batch = samples.reader.get(key, [part for parts in later for part in parts])
        tokens = labelled_tokens(batch, self._attached.is_causal)
        step.weight = len(key[1]) if tokens is None else tokens
        # Dropout depends only on the seed and the batch, so a resumed run repeats it.
        seed_generators(self._seed, *key, cuda=self._attached.is_on_gpu)
        with _recording_losses() as losses:
            yield batch
        step.weight = float(step.weight)
        if not 0 <= step.weight < math.inf:
            raise UsageError(f"step.weight is {step.weight}; it must be a finite number of at least 0")
        self._attached.check_no_optimizer_step()
        step.loss = sum(loss.item() for loss in losses) / self._attached.loss_scale()

    def _use(self, samples: Samples) -> None:
        """A script may build a new loader for each epoch."""
        if self._samples is not None:
            if (samples.count, samples.batch_size) != (self._samples.count, self._samples.batch_size):
                raise UsageError("the loader has another length or batch size than in the first epoch; they must stay the same")
            self._samples.reader.stop()
        self._samples = samples
        samples.reader.start()

    def _begin(self) -> None:
        """Sets the position at which the script starts."""

    def _wait_for_step(self) -> bool:
        """Returns false if the job ends before the next step."""
        return True

    def _exchange(self, step: Step, samples: Samples) -> Iterator[Any]:
        epoch, size = self._position.epoch, samples.batch_size
        starts = range(self._position.samples, samples.count, size)[:_BATCHES_AHEAD]
        parts, *later = self._parts([(epoch, tuple(range(start, min(start + size, samples.count)))) for start in starts])
        sums: dict[int, torch.Tensor] = {}
        loss_sum = total = 0.0
        slots = self._attached.slots
        for at, key in enumerate(parts):
            yield from self._micro_batch(step, samples, key, [parts[at + 1 :], *later])
            if step.weight > 0 and len(parts) == 1:
                return
            for index, slot in enumerate(slots):
                gradient, slot.tensor.grad = slot.tensor.grad, None
                if gradient is not None and step.weight > 0:
                    sums[index] = gradient.to_dense().float() * step.weight + sums.get(index, 0)
            if step.weight > 0:
                loss_sum, total = loss_sum + step.loss * step.weight, total + step.weight
        for index, gradient in sums.items():
            slots[index].tensor.grad = torch.div(gradient, total, out=torch.empty_like(slots[index].tensor))
        step.loss = loss_sum / total if total > 0 else math.nan

    def _end(self) -> None:
        """Returns when the code after the last epoch may run."""
        if self._samples is not None:
            self._samples.reader.stop()


def _positive(name: str, value: int) -> int:
    if not isinstance(value, int) or value < 1:
        raise UsageError(f"{name} must be a whole number of at least 1, not {value!r}")
    return value


@contextlib.contextmanager
def _recording_losses() -> Iterator[list[torch.Tensor]]:
    """Collects the scalars on which `backward` is called. PyTorch has no hook for the root of a backward pass."""
    losses: list[torch.Tensor] = []
    backward = torch.autograd.backward

    def recording(tensors: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(tensors, torch.Tensor) and tensors.numel() == 1:
            losses.append(tensors.detach())
        return backward(tensors, *args, **kwargs)

    torch.autograd.backward = recording
    try:
        yield losses
    finally:
        torch.autograd.backward = backward
