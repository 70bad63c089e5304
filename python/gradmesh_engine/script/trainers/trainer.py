"""What a script's loops ask of their trainer, and the answers under plain Python. mesh_trainer.py gives those of a job on a mesh."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple

from ...errors import AbortedError
from ...node.protocol import BucketLimits, ProbeRequest, Update
from ...node.replies import Status
from ...step.step_sum import Totals
from ..evaluation import Evaluators
from ..gradients.collectives import Allreduce
from ..loaders.samples import EpochSize, Samples
from ..state.decisions import Score
from ..state.script_state import ScriptState
from ..step_logs import StepLogs
from .logged import LoggedValues
from .pass_times import PassTimes

# Under plain Python, the loader may read this many steps ahead.
_STEPS_AHEAD = 256

# A script's validation state, and the answers that its latest validation has got.
ValidationResult = tuple[str, dict[str, bool]]


class Positions(NamedTuple):
    """Some of the job's positions in one step, and the number of micro-batches that the trainer wants them in."""

    epoch: int
    start: int
    end: int
    pieces: int = 1
    # The number of replicas that divide the step, if they sum their gradients.
    replicas: int | None = None


@dataclass
class Share:
    """The part of a step that this trainer has to compute."""

    positions: Positions
    # The shares that will probably follow.
    upcoming: Callable[[], Iterable[Positions]]
    # Whether no other trainer needs the gradients.
    is_local: bool
    # The positions that `job.all_gather` puts together, unless they are the whole step.
    gathered: tuple[int, int] | None = None
    # It is set if the trainer takes the gradients one by one.
    by_tensor: BucketLimits | None = None
    # Whether this trainer's previous share of the step still counts.
    continues: bool = False
    # Whether the trainer takes the sum bucket by bucket.
    reports_buckets: bool = False
    # It is set if this trainer is only compared with another one for now.
    probe: ProbeRequest | None = None


@dataclass(frozen=True)
class Limits:
    """What the script has passed to `job.epochs`."""

    epochs: int
    max_steps: int | None


class Trainer(ABC):
    """Tells a script which samples to compute, and gives it the sum of all trainers."""

    is_main: bool
    # The folder for the script's results.
    output_dir: str
    # Whether the script has read `job.is_main` since its latest step. It then has code there that only one trainer runs.
    # The adapters read `is_main` here instead, because `MainWrites` repeats what they write.
    was_asked_for_main = False
    # Whether the loader's workers are those of a trainer.
    is_on_mesh = False
    # Whether an adapter validates the final model of an asynchronous job.
    validates_result = False
    # Whether an adapter is about to replace the weights after the last epoch. It then calls `save_deferred_result` in any case.
    defers_result = False

    def __init__(self, state: ScriptState) -> None:
        self._state = state
        self.on_skip: Callable[[int], None] = lambda _step: None
        self.logged = LoggedValues()
        self.times = PassTimes()
        # A score that the code after the last epoch has reported.
        self.final_score: Score | None = None

    @property
    def is_stopped(self) -> bool:
        """Whether the job has ended, or is about to."""
        return False

    def begin(self, limits: Limits) -> None:  # noqa: B027
        """Sets the position at which the script starts."""

    def wait_for_epoch(self) -> bool:
        """Returns false if the job ends before the next epoch's first step, because a script expects no empty epoch."""
        return True

    def enter_steps(self) -> None:  # noqa: B027
        """Runs when the script has run the code before the first step of an epoch."""

    def known_size(self) -> EpochSize | None:
        """Returns the size of an epoch if another trainer has found it."""
        return None

    def use(self, samples: Samples) -> None:  # noqa: B027
        """Gets the first loader of the script."""

    def leave_steps(self) -> None:  # noqa: B027
        """Runs after the last step of an epoch, before the script's code at the end of that epoch."""

    def wait_for_step(self) -> bool:
        """Returns false if the job ends before the next step."""
        return True

    @abstractmethod
    def next_in_step(self, samples: Samples) -> Share | Update:
        """Returns what to compute, or the update that ends the step. After a failure, a share follows another one and replaces it."""

    @abstractmethod
    def report(self, totals: Totals, fields: Status) -> None:
        """Reports that the share has been computed."""

    def report_with_logs(self, totals: Totals, fields: Status, _logs: StepLogs) -> None:
        """Like `report`, but the exchange of the logs may begin at once."""
        self.report(totals, fields)

    def complete_step(self, loss: float) -> float:
        """Runs when the parameters have the step's gradients, and returns the loss that the script sees."""
        return loss

    def report_abort(self, error: AbortedError) -> None:
        raise error

    def replicas(self, is_computing: bool) -> tuple[Allreduce | None, int] | None:
        """Returns how to sum over the replicas and how many must take part, or None if other trainers may be elsewhere in the script."""
        return None

    def replica_index(self) -> int:
        """Returns the place of this trainer's replica among those of `replicas`, between two steps."""
        return 0

    def has_other_code(self) -> bool:
        """Whether the code of a package may make this trainer's results differ from the others'."""
        return False

    def with_same_code(self, evaluators: Evaluators | None) -> Evaluators | None:
        """Runs before a validation, and leaves out the trainers whose code differs from the main one's."""
        return evaluators

    def share_validation(self, own: ValidationResult | None) -> ValidationResult | None:
        """Returns the main trainer's result, if that one validates after the same step. Only the main trainer passes its own."""
        return own

    def has_outdated_weights(self) -> bool:
        """Whether a validation at this point would say nothing about the job's progress."""
        return False

    def puts_off_stop(self) -> bool:
        """Gets the stop of a script that has not just reported a score. Returns whether it may be due to such weights."""
        return False

    def overrule_stop(self) -> None:  # noqa: B027
        """Restarts a script that has left its loops after such a validation. It returns only if the job ends anyway."""

    def agree(self, name: str, value: Any) -> tuple[Any, bool]:
        """Returns the first value that any trainer of the job has given under a name, and whether that is this one. None only asks."""
        return value, True

    def report_logged(self) -> None:  # noqa: B027
        """Passes on what the script has logged."""

    def fail(self, error: BaseException) -> None:
        """Ends the script with an error that cannot be raised in it, because it has occurred while a generator was closed."""
        raise error

    def save_result(self) -> None:  # noqa: B027
        """Writes the run's model after the last epoch."""

    def save_deferred_result(self) -> None:
        """Writes the run's model, if `defers_result` has put that off and `save_result` has not been called since."""
        self.defers_result = False

    def end(self) -> None:  # noqa: B027
        """Returns when the code after the last epoch may run."""


def own_update(totals: Totals) -> Update:
    """Returns the update of a step that no other trainer contributes to."""
    return Update(message={}, rate=0, denominator=totals.weight, gradients="device")


class LoneTrainer(Trainer):
    """Gives a script under plain Python all samples of each step."""

    is_main = True
    output_dir = "output"
    _update: Update | None = None

    def next_in_step(self, samples: Samples) -> Share | Update:
        update, self._update = self._update, None
        if update is not None:
            return update
        epoch, size = self._state.position.epoch, samples.size
        first, *later = range(self._state.position.samples, size.count, size.batch_size)[:_STEPS_AHEAD]

        def step_at(start: int) -> Positions:
            return Positions(epoch, start, min(start + size.batch_size, size.count))

        return Share(step_at(first), lambda: map(step_at, later), is_local=True)

    def report(self, totals: Totals, fields: Status) -> None:
        self._update = own_update(totals)
