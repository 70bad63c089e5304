"""What the adapters of Hugging Face's Trainer, Lightning and Accelerate share."""

import itertools
import math
import operator
import os
import uuid
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, RandomSampler

from gradmesh_engine.compat.versions import TestedVersions
from gradmesh_engine.interface import (
    IteratedLoader,
    Job,
    PackedState,
    Step,
    StepLayout,
    UsageError,
    agree,
    is_on_trainer,
    job_settings,
    logger,
    other_commands,
    ranks_flag,
    report_difference,
    run_command,
    tensors_in,
)

# The node gives a trainer on a GPU the number of the job's GPUs in this variable.
_GPUS_VARIABLE = "GRADMESH_JOB_GPUS"
_trainings = itertools.count()


class Unchanged:
    """Marks an adapter that the script has not asked for."""


class Start(NamedTuple):
    """Where the framework's counters stand at the job's first step. They are zero unless the script continues an earlier training."""

    step: int = 0
    epoch: int = 0
    # The number of steps that are complete in that epoch.
    skipped: int = 0

    def check(self, is_finished: bool) -> None:
        if is_finished and job_settings().volatile:
            raise UsageError(f"the script resumes at step {self.step}, where its training ends; raise its limit, or use allreduce")
        if self.skipped > 0 and job_settings().volatile:
            raise UsageError("an asynchronous strategy trains whole epochs, but the script resumes within one; use allreduce or diloco")


class LoaderDraws:
    """Each pass over a DataLoader draws a seed, so in one process a validation changes the order of the following epochs."""

    def __init__(self) -> None:
        self.count = 0
        # The lengths of the permutations that samplers have drawn directly.
        self.permutations: list[int] = []

    def add(self, loader: Any, starts_sampler: bool = True) -> None:
        if not (isinstance(loader, DataLoader) and loader.generator is None and takes_steps_together()):
            return
        # Persistent workers get their seed only once, which is usually before the first epoch.
        self.count += not loader.persistent_workers
        self.count += starts_sampler and isinstance(loader.sampler, RandomSampler) and loader.sampler.generator is None

    def add_unused(self, loader: Any) -> None:
        """After its first epoch, Lightning starts a pass over each new loader and drops it. Only workers read from it meanwhile."""
        for inner in loader.data_loaders if isinstance(loader, IteratedLoader) else [loader]:
            self.add(inner, starts_sampler=getattr(inner, "num_workers", 0) > 0)

    def draw(self) -> None:
        for _ in range(self.count):
            torch.empty((), dtype=torch.int64, device="cpu").random_()
        for length in self.permutations:
            torch.randperm(length, device="cpu")
        self.count, self.permutations = 0, []


def count_batches_equally(job: Job, step: Step, values: Any) -> None:
    """Weights the current micro-batch for a framework that adds up the mean losses of its accumulated batches.

    With local or asynchronous steps, a micro-batch keeps its usual weight, such as its number of tokens.
    """
    computing = job.runner.computing
    if computing is not None and not computing.micro_batch.is_filler and takes_steps_together():
        step.default_weight = computing.weights.weight_among_equals(
            computing.micro_batch, values, step.default_weight, computing.read_whole
        )


def agreed_checkpoint(path: Any) -> Any:
    """Returns the checkpoint that the job has started from. A trainer that joins would find a later one, which the job is writing."""
    if not is_on_trainer():
        return path
    own = os.fspath(path).removeprefix(os.getcwd() + os.sep) if path else ""
    first = agree(f"checkpoint {next(_trainings)}", own)
    if first == "":
        return None
    # The job may have deleted it, to keep only its latest ones.
    return first if first != own and os.path.exists(first) else path


def missing_checkpoint(path: Any) -> str | None:
    """Returns the path if nothing is there. The job may have deleted it, and a trainer that gets the job's state can do without it."""
    is_local = isinstance(path, str | os.PathLike) and "://" not in str(path)
    return str(path) if is_on_trainer() and is_local and not os.path.exists(path) else None


def check_replaced(missing: str | None, has_state_of_job: bool) -> None:
    if missing is not None and not has_state_of_job:
        raise UsageError(f"the script resumes from {missing}, which this trainer lacks; check the path, and keep it inside the project")


def end_without_training(job: Job, loader: Any, layout: StepLayout) -> None:
    """Ends a job whose script resumes where its training ends. A job has to reach its first step, which then has no samples."""
    steps = job.steps_with(loader, layout)
    next(steps, None)
    job.end_loops()


def takes_steps_together() -> bool:
    """Whether all trainers are at the same step, so that an adapter may exchange values in each."""
    settings = job_settings()
    return not (settings.volatile or settings.has_local_steps)


def shares_effects() -> bool:
    """Whether trainers repeat what the batches of others do to metrics and lists. A split model shares only logs."""
    return is_on_trainer() and not job_settings().is_split


def packed_size(value: Any) -> float:
    """Returns the number of floats in which a value travels, or infinity if it cannot."""
    try:
        return float(PackedState(value).without_room().floats)
    except UsageError, TypeError:
        return math.inf


def checksums(values: Any) -> str:
    """Returns a text that changes with the tensors in a batch or a list."""
    sums = [tensor.detach().float().square().sum().cpu() for tensor in tensors_in(values)]
    return repr(torch.stack(sums).tolist()) if sums else ""


def can_travel(value: Any) -> bool:
    return packed_size(value) < math.inf


def pickled_as(value: Any) -> tuple[Any, ...]:
    """Returns a result for `__reduce_ex__` with which an object loads as another one."""
    return operator.getitem, ([value], 0)


def or_mesh_run() -> str:
    """Returns the end of a refusal, with the command under which the framework distributes the script itself."""
    return f"or use {run_command(job_settings())}" if is_on_trainer() else "or use mesh run"


def check_version(tested: TestedVersions, version: str) -> None:
    if tested.is_too_old(version):
        major, minor = tested.oldest
        raise UsageError(
            f"gradmesh adapts {tested.library} from version {major}.{minor}, but this Python has {version}; "
            f"upgrade it if the program allows that, or use {other_commands()}"
        )


def report_lost_best(path: str) -> None:
    report_difference(f"the best checkpoint {os.path.basename(path)} was lost with the main trainer, so a later one takes its place")


def advise_ranks() -> None:
    """Runs if a script on a GPU, with no `--ranks`, would give a batch to each GPU that it finds."""
    gpus, own = int(os.environ.get(_GPUS_VARIABLE, "1")), uuid.uuid4().hex
    # Only the first trainer to get here says it.
    if gpus > 1 and agree("the job's GPUs", own) == own:
        advice = f"pass {ranks_flag(gpus)} to give a batch to each of the job's {gpus} GPUs"
        logger.info(f"the job divides one batch among its trainers; {advice}")
