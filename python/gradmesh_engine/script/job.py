"""The loops that a script sees."""

import math
import os
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import IterableDataset

from ..errors import UsageError
from ..program import seed_generators
from ..reader import data_loader_in
from . import collectives
from .samples import IndexedSamples, Samples, StepLayout
from .settings import Settings
from .split import Split
from .state import ScriptState
from .step import Step, StepRunner
from .stream import StreamSamples
from .trainer import Limits, Trainer


class Job:
    """What `gradmesh.attach` returns. Its loops train alone under plain Python, and as one of a job's trainers under `mesh train`.

    Attributes:
        is_split: Whether each trainer holds only a part of the model, as with `--shard`.
        ranks: The number of ranks that `--ranks` or `attach` has asked for, or None if the trainers divide each batch.
    """

    def __init__(self, state: ScriptState, split: Split, trainer: Trainer, settings: Settings, checks_loss: bool) -> None:
        self.is_split = split.mates is not None
        self.ranks = settings.ranks
        self._state, self._split, self._trainer, self._settings = state, split, trainer, settings
        self.runner = StepRunner(state, split, trainer, checks_loss)
        self._limits: Limits | None = None
        self._samples: Samples | None = None

    @property
    def step(self) -> int:
        """The number of steps whose gradients are complete, over all epochs."""
        return self._state.position.step

    @property
    def is_main(self) -> bool:
        """Whether this trainer is the one that should print and write files. That can change from one step to the next."""
        return self._trainer.is_main

    @property
    def output_dir(self) -> str:
        """The folder for the files that the code after the last epoch writes. It becomes `output` in the run's folder."""
        os.makedirs(self._trainer.output_dir, exist_ok=True)
        return self._trainer.output_dir

    def epochs(self, count: int, max_steps: int | None = None) -> Iterator[int]:
        """Yields the numbers of the epochs, from 0 or from the epoch in which this trainer joins.

        Args:
            count: The number of epochs of the whole job.
            max_steps: Ends the job after this many steps, also within an epoch.

        Raises:
            UsageError: If it is called twice, or the script leaves an epoch before its last step.
        """
        if self._limits is not None:
            raise UsageError("job.epochs() is called twice; a job has one loop over its epochs")
        self._limits = Limits(positive("the number of epochs", count), _optional_positive("max_steps", max_steps))
        state = self._state
        state.randomness.begin()
        self._trainer.begin(self._limits)
        while state.position.epoch < count and not self._is_over and self._trainer.wait_for_epoch():
            state.epoch = epoch = state.position.epoch
            state.randomness.begin_epoch(epoch)
            yield epoch
            if state.position.epoch == epoch and not self._is_over:
                raise UsageError(f"epoch {epoch + 1} ended before its last step; to end earlier, pass max_steps to job.epochs()")
            state.epoch = None
        if self._samples is not None:
            self._samples.close()
        self._trainer.end()

    def steps(
        self, loader: Any, micro_batch_size: int | None = None, steps_per_epoch: int | None = None, phases: int = 1
    ) -> Iterator[Step]:
        """Yields the remaining steps of an epoch. Call it once in each epoch.

        A step is one batch of the loader, which the trainers divide. With `--ranks N`, it is N whole batches.

        Args:
            loader: A DataLoader, or an object that wraps one.
            micro_batch_size: The most samples that a trainer computes at once.
            steps_per_epoch: The length of an epoch for an IterableDataset, which then starts again whenever it ends.
            phases: Gives each batch to this many consecutive steps, with the same random numbers. `step.phase` counts them from 0.
                A GAN updates its discriminator in the first, and then its generator in the second.

        Raises:
            UsageError: If the trainers cannot share the loader, or the script leaves a step before its last micro-batch.

        Example::

            for step in job.steps(loader):
                for inputs, labels in step:
                    loss_fn(model(inputs), labels).backward()
                optimizer.step()
                optimizer.zero_grad()
        """
        if self.ranks is not None and micro_batch_size is not None:
            raise UsageError("with --ranks, a batch is never cut; omit micro_batch_size, lower the loader's batch size and raise --ranks")
        sizes = _optional_positive("micro_batch_size", micro_batch_size), _optional_positive("steps_per_epoch", steps_per_epoch)
        return self.steps_with(loader, StepLayout(*sizes, ranks=self.ranks, phases=positive("phases", phases)))

    def steps_with(self, loader: Any, layout: StepLayout) -> Iterator[Step]:
        """Like `steps`, for the adapters of frameworks."""
        state, trainer = self._state, self._trainer
        if state.epoch != state.position.epoch:
            raise UsageError("call job.steps(loader) once in each round of a loop over job.epochs(n)")
        epoch, samples = state.position.epoch, self._samples_of(loader, layout)
        trainer.report_logged()
        while state.epoch == state.position.epoch and not self._is_over and trainer.wait_for_step():
            # The code around the inner loop must draw the same numbers on all trainers.
            seed_generators(state.randomness.seed, "step", self.step, cuda=state.attached.is_on_gpu)
            phase = state.position.samples // samples.size.batch_size % layout.phases
            step = Step(self.step, lambda step: self.runner.run(step, samples), phase)
            yield step
            if not step.is_complete:
                raise UsageError("a step ended before its last micro-batch; loop over each step with 'for batch in step', to the end")
            state.attached.check_gradients_were_used()
        samples.end_epoch()
        if isinstance(samples, IndexedSamples):
            state.randomness.end_epoch(samples.data_loader, epoch)
        trainer.report_logged()

    def mean(self, value: Any, weight: float | None = None) -> Any:
        """Returns the weighted mean of a value over the trainers, without a gradient. All of them must call it.

        Args:
            value: A number or a tensor. The result is of the same kind.
            weight: This trainer's weight. The default is its number of samples in the current micro-batch, or else in the latest step.
        """
        tensor = value.detach() if isinstance(value, torch.Tensor) else torch.tensor(value, dtype=torch.float64)
        tensor = tensor if tensor.is_floating_point() else tensor.double()
        computing = self.runner.computing
        if computing is not None and self.ranks is not None:
            raise UsageError("with --ranks, a trainer computes its batches one after another; call job.mean() after the inner loop")
        if weight is None:
            weight = self.runner.own_samples if computing is None else len(computing.micro_batch.positions)
        if not 0 <= weight < math.inf:
            raise UsageError(f"the weight in job.mean() is {weight}; it must be a finite number of at least 0")
        group = self.runner.group()
        if group is not None:
            tensor = collectives.mean(group[0], tensor, float(weight), group[1] or None)
        return tensor if isinstance(value, torch.Tensor) else tensor.tolist()

    def all_gather(self, rows: torch.Tensor) -> torch.Tensor:
        """Returns the rows of all trainers in the order of the batch. It is differentiable.

        Args:
            rows: A tensor with one row for each sample of the micro-batch. `step.offset` is the index of its first row in the result.

        Raises:
            UsageError: Outside the inner loop, and if a trainer has several micro-batches.
        """
        computing = self.runner.computing
        if computing is None:
            raise UsageError("job.all_gather() works only inside the loop over a step's micro-batches")
        count = len(computing.micro_batch.positions)
        if not isinstance(rows, torch.Tensor) or rows.shape[:1] != (count,):
            raise UsageError(f"job.all_gather() needs a tensor with one row for each of the micro-batch's {count} samples")
        if self.ranks is not None:
            raise UsageError("job.all_gather() puts a divided batch together, but with --ranks each batch is whole; use one of the two")
        if not computing.is_only:
            raise UsageError(
                "job.all_gather() needs each trainer's whole part of the batch at once; omit micro_batch_size and --accumulate, "
                "and use enough trainers for that part to fit in a GPU's memory"
            )
        computing.gathers = True
        group = self.runner.group()
        if group is None:
            return rows
        gathered: torch.Tensor = collectives.AllGather.apply(  # type: ignore[no-untyped-call]
            rows, group[0], computing.offset, computing.batch_size, computing.weight_for_gathering
        )
        return gathered

    def log(self, values: Mapping[str, Any]) -> None:
        """Adds the main trainer's numbers to the job's charts, at the current step.

        Args:
            values: Numbers or tensors with one element, by name.
        """
        computing = self.runner.computing
        if not isinstance(values, Mapping):
            raise UsageError(f"job.log() takes a dictionary of names and numbers, not a {type(values).__name__}")
        if computing is not None and computing.step.is_trial:
            return
        values = self._split.values_to_log(values)
        if self.is_main:
            self._trainer.logged.add(self.step, values)

    @property
    def _is_over(self) -> bool:
        assert self._limits is not None
        max_steps = self._limits.max_steps
        return self._trainer.is_stopped or (max_steps is not None and self.step >= max_steps)

    def _samples_of(self, loader: Any, layout: StepLayout) -> Samples:
        """A script may build a new loader for each epoch."""
        state, before = self._state, self._samples
        data_loader = data_loader_in(loader)
        if data_loader.batch_sampler is None:
            raise UsageError("job.steps() divides each batch among the trainers, so the DataLoader needs a batch_size or a batch_sampler")
        is_stream = isinstance(data_loader.dataset, IterableDataset)
        if layout.steps_per_epoch is not None and not is_stream:
            raise UsageError("steps_per_epoch applies only to an IterableDataset; give the sampler that length, or pass max_steps")
        if layout.phases > 1 and (is_stream or self._settings.volatile):
            raise UsageError("phases need a dataset with indices and a synchronous strategy; let the optimizers take turns by step.number")
        is_drawn = state.is_ahead_of_script
        self._trainer.enter_steps()
        if not is_stream:
            state.randomness.follow_script(data_loader, state.position.epoch, is_drawn)
        if before is not None and before.loader is loader:
            before.layout = layout
            return before
        known = self._trainer.known_size() if before is None else before.size
        if is_stream:
            samples: Samples = StreamSamples(loader, layout, state.randomness, known)
        else:
            on_mesh, epoch = self._trainer.is_on_mesh, state.position.epoch
            samples = IndexedSamples(loader, layout, state.randomness, epoch, known, on_mesh, keeps_workers=self._settings.volatile)
        self._samples = samples
        if before is None:
            self._trainer.use(samples)
        elif samples.size == before.size:
            before.close()
        else:
            raise UsageError("the loader has another length or batch size than in the first epoch; they must stay the same")
        return samples


def positive(name: str, value: int) -> int:
    if not isinstance(value, int) or value < 1:
        raise UsageError(f"{name} must be a whole number of at least 1, not {value!r}")
    return value


def _optional_positive(name: str, value: int | None) -> int | None:
    return None if value is None else positive(name, value)
