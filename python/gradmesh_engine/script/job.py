"""The loops that a script sees. On their own they train in one process, and trainer.py makes them part of a job on a mesh."""

import contextlib
import math
import os
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from ..errors import UsageError
from ..program import seed_generators
from ..tensors import Slot
from . import collectives
from .attached import Attached
from .logged import LoggedValues
from .samples import IndexedSamples, Key, Samples, labelled_tokens
from .stream import StreamSamples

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
        self.offset = 0
        """The index of the current micro-batch's first sample in the result of `job.all_gather`."""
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
        self.is_split = False
        """Whether each trainer holds only a part of the model, as with `--shard`."""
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
        self._logged = LoggedValues()
        # The samples of the current step over all trainers, and whether this trainer computes its part of them at once.
        self._batch: Key = (0, range(0))
        self._is_whole = True
        # While the script computes a micro-batch: its step and its number of samples.
        self._computing: tuple[Step, int] | None = None
        self._gathered_weights: set[float] = set()
        # This trainer's samples in the latest step.
        self._own_count = 0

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
        while self._position.epoch < count and not self._is_over and self._wait_for_epoch():
            self._epoch = epoch = self._position.epoch
            seed_generators(self._seed, "epoch", epoch)
            yield epoch
            if self._position.epoch == epoch and not self._is_over:
                raise UsageError(f"epoch {epoch + 1} ended before its last step; to end earlier, pass max_steps to job.epochs()")
            self._epoch = None
        self._end()

    def steps(self, loader: Any, micro_batch_size: int | None = None, steps_per_epoch: int | None = None) -> Iterator[Step]:
        """Yields the steps of an epoch. The loader's batch size is that of all trainers together.

        `micro_batch_size` limits the number of samples that a trainer computes at once. `steps_per_epoch` is for an IterableDataset, which
        then starts again whenever it ends.
        """
        self._micro_batch_size = None if micro_batch_size is None else _positive("micro_batch_size", micro_batch_size)
        if self._epoch != self._position.epoch:
            raise UsageError("call job.steps(loader) once in each round of a loop over job.epochs(n)")
        if self._samples is None or self._samples.loader is not loader:
            self._use(self._open(loader, steps_per_epoch))
        self._report_logged()
        while self._epoch == self._position.epoch and not self._is_over and self._wait_for_step():
            step = Step(self, self._position.step)
            yield step
            if not step.is_complete:
                raise UsageError("a step ended before its last micro-batch; loop over each step with 'for batch in step', to the end")
            self._attached.check_gradients_were_used()
        self._report_logged()

    def mean(self, value: Any, weight: float | None = None) -> Any:
        """Returns the weighted mean of a number or a tensor over the trainers, without a gradient. All of them must call it.

        The default weight is this trainer's number of samples in the current micro-batch, or else in the latest step.
        """
        tensor = value.detach() if isinstance(value, torch.Tensor) else torch.tensor(value, dtype=torch.float64)
        tensor = tensor if tensor.is_floating_point() else tensor.double()
        if weight is None:
            weight = self._own_count if self._computing is None else self._computing[1]
        if not 0 <= weight < math.inf:
            raise UsageError(f"the weight in job.mean() is {weight}; it must be a finite number of at least 0")
        if (group := self._group()) is not None:
            tensor = collectives.mean(group[0], tensor, float(weight), group[1])
        return tensor if isinstance(value, torch.Tensor) else tensor.tolist()

    def all_gather(self, rows: torch.Tensor) -> torch.Tensor:
        """Takes a tensor with one row for each sample of the micro-batch, and returns those of the whole batch. It is differentiable."""
        if self._computing is None:
            raise UsageError("job.all_gather() works only inside the loop over a step's micro-batches")
        step, count = self._computing
        if not isinstance(rows, torch.Tensor) or rows.shape[:1] != (count,):
            raise UsageError(f"job.all_gather() needs a tensor with one row for each of the micro-batch's {count} samples")
        if not self._is_whole:
            raise UsageError(
                "job.all_gather() needs each trainer's whole part of the batch at once; omit micro_batch_size and --accumulate, "
                "and use enough trainers for that part to fit in a GPU's memory"
            )
        if (group := self._group()) is None:
            return rows

        def weight() -> float:
            self._gathered_weights.add(float(step.weight))
            return float(step.weight)

        return collectives.AllGather.apply(rows, group[0], step.offset, len(self._batch[1]), weight)

    def log(self, values: Mapping[str, Any]) -> None:
        """Adds the main trainer's numbers to the job's charts, at the current step."""
        if self.is_main:
            self._logged.add(self.step, values)

    @property
    def _is_over(self) -> bool:
        return self._is_stopped or (self._max_steps is not None and self.step >= self._max_steps)

    def _parts(self, keys: list[Key]) -> list[Key]:
        """Divides batches into micro-batches."""
        size = self._micro_batch_size or sys.maxsize
        return [(epoch, ids[start : start + size]) for epoch, ids in keys for start in range(0, len(ids), size)]

    def _run_step(self, step: Step) -> Iterator[Any]:
        assert self._samples is not None
        self._attached.clear_gradients()
        self._own_count = 0
        yield from self._exchange(step, self._samples)
        position = self._position
        position.step += 1
        position.samples += self._samples.batch_size
        if position.samples >= self._samples.count:
            position.epoch, position.samples = position.epoch + 1, 0
        step.is_complete = True
        # The code after the inner loop must draw the same numbers on all trainers.
        seed_generators(self._seed, "update", position.step, cuda=self._attached.is_on_gpu)

    def _micro_batch(self, step: Step, samples: Samples, key: Key, later: list[Key]) -> Iterator[Any]:
        """Yields one micro-batch, and leaves its weight and its mean loss in `step`."""
        batch = samples.get(key, later)
        tokens = labelled_tokens(batch, self._attached.is_causal)
        step.weight = len(key[1]) if tokens is None else tokens
        # Dropout depends only on the seed and the batch, so a resumed run repeats it.
        seed_generators(self._seed, *key, cuda=self._attached.is_on_gpu)
        self._computing, self._gathered_weights = (step, len(key[1])), set()
        step.offset = 0 if self._group() is None else key[1].start - self._batch[1].start
        with _recording_losses() as losses:
            yield batch
        self._computing = None
        self._own_count += len(key[1])
        step.weight = float(step.weight)
        if not 0 <= step.weight < math.inf:
            raise UsageError(f"step.weight is {step.weight}; it must be a finite number of at least 0")
        if self._gathered_weights and (self._gathered_weights != {step.weight} or step.weight == 0):
            raise UsageError("with job.all_gather(), step.weight must be above 0, and must be set before backward()")
        self._attached.check_no_optimizer_step()
        step.loss = sum(loss.item() for loss in losses) / self._attached.loss_scale()

    def _open(self, loader: Any, steps_per_epoch: int | None) -> Samples:
        if not isinstance(loader, DataLoader):
            raise UsageError(f"job.steps() takes a DataLoader, not a {type(loader).__name__}; wrap the loop in tqdm instead of the loader")
        if loader.batch_sampler is None:
            raise UsageError("job.steps() divides each batch among the trainers, so the DataLoader needs a batch_size or a batch_sampler")
        if isinstance(loader.dataset, IterableDataset):
            steps = None if steps_per_epoch is None else _positive("steps_per_epoch", steps_per_epoch)
            return StreamSamples(loader, self._seed, steps, self._known_count())
        if steps_per_epoch is not None:
            raise UsageError("steps_per_epoch applies only to an IterableDataset; give the sampler that length, or pass max_steps")
        return IndexedSamples(loader, self._seed)

    def _known_count(self) -> int | None:
        return None if self._samples is None else self._samples.count

    def _use(self, samples: Samples) -> None:
        """A script may build a new loader for each epoch."""
        if self._samples is not None:
            if (samples.count, samples.batch_size) != (self._samples.count, self._samples.batch_size):
                raise UsageError("the loader has another length or batch size than in the first epoch; they must stay the same")
            self._samples.stop()
        self._samples = samples
        samples.start()

    def _begin(self) -> None:
        """Sets the position at which the script starts."""

    def _wait_for_epoch(self) -> bool:
        """Returns false if the job ends before the next epoch's first step, because a script expects no empty epoch."""
        return True

    def _wait_for_step(self) -> bool:
        """Returns false if the job ends before the next step."""
        return True

    def _report_logged(self) -> None:
        """Passes on what the script has logged."""

    def _group(self) -> tuple[collectives.Allreduce, int | None] | None:
        """Returns how to sum values, if other trainers are at the same point of the script, and how many trainers must take part."""
        return None

    def _exchange(self, step: Step, samples: Samples) -> Iterator[Any]:
        starts = range(self._position.samples, samples.count, samples.batch_size)[:_BATCHES_AHEAD]
        self._batch, *following = [samples.batch_at(self._position.epoch, start) for start in starts]
        parts, later = self._parts([self._batch]), self._parts(following)
        self._is_whole = len(parts) == 1
        sums = GradientSums(self._attached.slots)
        for at, key in enumerate(parts):
            yield from self._micro_batch(step, samples, key, parts[at + 1 :] + later)
            if step.weight > 0 and self._is_whole:
                return
            sums.add(step.loss, step.weight)
        step.loss = sums.install()

    def _end(self) -> None:
        """Returns when the code after the last epoch may run."""
        if self._samples is not None:
            self._samples.stop()


class GradientSums:
    """Adds up the weighted gradients and losses of micro-batches on their own device."""

    def __init__(self, slots: list[Slot]) -> None:
        self.loss = self.weight = 0.0
        self._slots = slots
        self._sums: dict[int, torch.Tensor] = {}

    def add(self, loss: float, weight: float) -> None:
        """Takes the gradients away from the parameters. A micro-batch without labels may have a loss of NaN."""
        for index, slot in enumerate(self._slots):
            gradient, slot.tensor.grad = slot.tensor.grad, None
            if gradient is not None and weight > 0:
                self._sums[index] = gradient.to_dense().float() * weight + self._sums.get(index, 0)
        if weight > 0:
            self.loss, self.weight = self.loss + loss * weight, self.weight + weight

    def install(self) -> float:
        """Gives the parameters their mean gradients, and returns the mean loss."""
        while self._sums:
            index, gradient = self._sums.popitem()
            parameter = self._slots[index].tensor
            parameter.grad = torch.div(gradient, self.weight, out=torch.empty_like(parameter))
        return self.loss / self.weight if self.weight > 0 else math.nan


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
