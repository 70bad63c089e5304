"""Gives Accelerate's `Accelerator` the epochs and steps of a job."""

import contextlib
import functools
import os
import shutil
from collections.abc import Callable, Generator, Iterable, Iterator
from pathlib import Path
from typing import Any

import accelerate
import torch
from torch.utils.data import IterableDataset

from gradmesh_engine.compat.accelerate import prepared_objects
from gradmesh_engine.compat.adapting import changed_arguments
from gradmesh_engine.compat.surface import ACCELERATOR_ARGUMENTS
from gradmesh_engine.compat.versions import ACCELERATE
from gradmesh_engine.interface import (
    FrameworkState,
    Job,
    MainWrites,
    Step,
    StepLayout,
    UsageError,
    data_loader_in,
    logger,
    numbers_in,
    positive,
    refusing_range,
)

from .._adapters.common import count_batches_equally
from .._attach import attach


class Accelerator(accelerate.Accelerator):  # type: ignore[misc]
    """Replaces `accelerate.Accelerator`. Its `epochs` and `steps` replace the script's loops.

    The script sees a single process. A step has `gradient_accumulation_steps` batches of the loader, which the trainers divide.

    Example::

        accelerator = gradmesh.accelerate.Accelerator(gradient_accumulation_steps=4)
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        for epoch in accelerator.epochs(10):
            for step in accelerator.steps(loader):
                for batch in step:
                    accelerator.backward(model(**batch).loss)
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                optimizer.zero_grad()
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.__job: Job | None = None
        self.__training_loader: Any = None
        changed = changed_arguments(accelerate.Accelerator, kwargs)
        ACCELERATOR_ARGUMENTS.warn_of_unknown(changed)
        # A parallelism of one process changes nothing.
        ACCELERATOR_ARGUMENTS.refuse(name for name in changed if getattr(kwargs[name], "total_size", None) != 1)
        super().__init__(*args, **kwargs)
        for warning in ACCELERATE.warnings(accelerate.__version__):
            logger.warning(warning)
        if self.use_distributed:
            raise UsageError("gradmesh.accelerate runs under mesh train or plain python; under a launcher, use accelerate.Accelerator")
        # A dispatcher would cut the batches of a stream for Accelerate's own processes.
        self.dataloader_config.dispatch_batches = False

    @property
    def job(self) -> Job:
        """The attached job, for `job.step`, `job.evaluate`, `job.score` and the rest. It exists once `epochs` has been called."""
        if self.__job is None:
            raise UsageError("the job begins with accelerator.epochs(); loop over that instead of range()")
        return self.__job

    @refusing_range
    def epochs(self, count: int, max_steps: int | None = None, also: tuple[Any, ...] | list[Any] = ()) -> Iterator[int]:
        """Attaches all objects that are prepared or registered for checkpointing, and yields the numbers of the remaining epochs.

        Args:
            count: The number of epochs of the whole job.
            max_steps: Ends the job after this many steps, also within an epoch.
            also: Further objects for `gradmesh.attach`, such as a moving average or a tokenizer.

        Example::

            for epoch in accelerator.epochs(10, also=[tokenizer]):
                train_one_epoch(accelerator)
        """
        objects = [*prepared_objects(self), *filter(None, [self.scaler]), *also]
        self.__job = attach(*{id(value): value for value in objects}.values(), _SaveCount(self.project_configuration))
        self.__writes = MainWrites(self.__job)
        self.__mark_last_batches(self.__job)
        return self.__epochs(count, max_steps)

    def __epochs(self, count: int, max_steps: int | None) -> Iterator[int]:
        try:
            yield from self.job.epochs(count, max_steps=max_steps)
        finally:
            self.__writes.catch_up()

    def steps(self, loader: Any, steps_per_epoch: int | None = None, phases: int = 1) -> Iterator[Step]:
        """Yields the remaining steps of an epoch, as `job.steps` does. A loop over a step gives this trainer's micro-batches.

        Example::

            for step in accelerator.steps(loader):
                for batch in step:
                    accelerator.backward(model(**batch).loss)
                optimizer.step()
                optimizer.zero_grad()
        """
        layout = StepLayout(
            steps_per_epoch=steps_per_epoch,
            ranks=self.job.ranks,
            accumulation=self.gradient_accumulation_steps,
            shrinks_short_step=True,
            phases=positive("phases", phases),
        )
        self.__training_loader = loader
        for step in self.job.steps_with(loader, layout):
            step.micro_batches = self.__weighted(step, step.micro_batches)
            yield self.__writes.watch(step)

    def __weighted(self, step: Step, micro_batches: Generator[Any]) -> Generator[Any]:
        with contextlib.closing(micro_batches):
            for batch in micro_batches:
                count_batches_equally(self.job, step, batch)
                yield batch

    # A step

    @property
    def __is_computing(self) -> bool:
        return self.__job is not None and self.__job.runner.computing is not None

    def accumulate(self, *models: Any) -> contextlib.AbstractContextManager[None]:
        """Does nothing, because the loop over a step accumulates. `sync_gradients` stays true."""
        return contextlib.nullcontext()

    def backward(self, loss: torch.Tensor, **kwargs: Any) -> None:
        """The job weights the micro-batches, so the loss is not divided by `gradient_accumulation_steps`."""
        if self.__job is None:
            raise UsageError("backward() ran before the job began; loop over accelerator.epochs() and accelerator.steps()")
        (loss if self.scaler is None else self.scaler.scale(loss)).backward(**kwargs)

    def unscale_gradients(self, optimizer: Any = None) -> None:
        """Accelerate calls this before it clips."""
        if self.__is_computing:
            raise UsageError("the gradients are complete only after the loop over a step's micro-batches; clip them after that loop")
        super().unscale_gradients(optimizer)

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        """Works as in one process. In a validation's last batch, it cuts values such as `loss.repeat(batch_size)` to that batch's size."""
        if _is_same_loader(self.gradient_state.active_dataloader, self.__training_loader):
            # The job reads parts of batches, also ahead, so the loader's position says nothing about the script's batch.
            return input_data
        return super().gather_for_metrics(input_data, use_gather_object)

    def __mark_last_batches(self, job: Job) -> None:
        """In `job.evaluate`, a prepared loader reads only this trainer's batches, and would take the last of those for its own last."""
        evaluate = job.evaluate_numbered

        def evaluate_numbered(function: Callable[[int, Any], Any], loader: Iterable[Any]) -> list[Any]:
            def marked(number: int, batch: Any) -> Any:
                active = self.gradient_state.active_dataloader
                if _is_same_loader(active, loader) and not isinstance(active.dataset, IterableDataset):
                    active.end_of_dataloader = number == len(active) - 1
                return function(number, batch)

            return evaluate(marked, loader)

        job.evaluate_numbered = evaluate_numbered  # type: ignore[method-assign]

    # What only the main trainer does

    @property
    def is_main_process(self) -> bool:
        """It is true on all trainers above the loop over epochs. After that it follows `job.is_main`."""
        return self.__job is None or self.__job.is_main

    @property
    def is_local_main_process(self) -> bool:
        return self.is_main_process

    def on_main_process(self, function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def on_main(*args: Any, **kwargs: Any) -> Any:
            return function(*args, **kwargs) if self.is_main_process else None

        return on_main

    on_local_main_process = on_main_process

    def print(self, *args: Any, **kwargs: Any) -> None:
        if self.__job is None or self.__job.trainer.is_main:
            super().print(*args, **kwargs)

    def log(self, values: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Passes the numbers to `job.log`, and on the main trainer all values to Accelerate's trackers."""
        if self.__job is not None:
            self.__job.log(numbers_in(values))
        if self.__job is None or self.__job.trainer.is_main:
            super().log(values, *args, **kwargs)

    def save(self, *args: Any, **kwargs: Any) -> None:
        self.__write(functools.partial(super().save, *args, **kwargs))

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        self.__write(functools.partial(super().save_model, *args, **kwargs))

    def save_state(self, output_dir: str | None = None, *args: Any, **kwargs: Any) -> Any:
        """Call it on all trainers. The main one writes Accelerate's usual files, which `load_state` reads."""
        project, iteration = self.project_configuration, self.project_configuration.iteration
        is_numbered, save_state = project.automatic_checkpoint_naming, super().save_state
        folder = os.path.join(self.project_dir, "checkpoints", f"checkpoint_{iteration}") if is_numbered else output_dir
        if self.__job is None:
            return save_state(output_dir, *args, **kwargs)
        if self.__job.is_split:
            raise UsageError("no trainer of a split model has the whole state for save_state(); the job's own checkpoints have it")
        is_repeated = not self.__job.trainer.is_main

        def write() -> None:
            if is_numbered and (iteration > self.__last_earlier_save() or is_repeated):
                # Accelerate refuses a folder that the previous main trainer has begun.
                shutil.rmtree(str(folder), ignore_errors=True)
            following, project.iteration = project.iteration, iteration
            save_state(output_dir, *args, **kwargs)
            project.iteration = following

        project.iteration += 1
        self.__writes.do(write)
        return folder

    def __last_earlier_save(self) -> int:
        """Returns the highest number of a checkpoint from before the job. A job that repeats steps replaces only its own ones."""
        folders = Path(self.project_dir, "checkpoints").glob("checkpoint_*")
        suffixes = [folder.name.removeprefix("checkpoint_") for folder in folders]
        highest = max((int(suffix) for suffix in suffixes if suffix.isdecimal()), default=-1)
        agreed, _ = self.job.trainer.agree("saves", highest)
        return int(agreed)

    def __write(self, write: Callable[[], object]) -> None:
        if self.__job is None:
            write()
        else:
            self.__writes.do(write)


def _is_same_loader(first: object, second: object) -> bool:
    """Either may be None, or a wrapper such as tqdm's."""
    try:
        return data_loader_in(first) is data_loader_in(second)
    except UsageError:
        return False


class _SaveCount(FrameworkState):
    """The number in the name of the next folder of `save_state`."""

    def __init__(self, project: Any) -> None:
        self.__project = project

    def state_dict(self) -> dict[str, Any]:
        return {"iteration": self.__project.iteration} if self.__project.automatic_checkpoint_naming else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.__project.iteration = state.get("iteration", self.__project.iteration)
