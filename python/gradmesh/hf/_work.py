"""Keeps the statistics of Hugging Face's Trainer over all trainers: the numbers of operations and tokens, and the values that TRL logs."""

import contextlib
import itertools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch

from gradmesh_engine.compat import transformers as compat
from gradmesh_engine.compat.patching import replaced
from gradmesh_engine.compat.torch import without_compiling
from gradmesh_engine.interface import IGNORED, Computation, Job, LoggedPart, StepLogs, logger, numbers_in, preserving_buffers

from .._adapters.common import can_travel, takes_steps_together
from .._adapters.own_code import own_methods
from ._metrics import BatchMetrics

# In a larger group, the forward passes of a whole step would hold up the recovery for more than a few steps' time.
_MAX_REPEATED_SHARES = 8


@dataclass
class Work:
    """What has been computed in a step."""

    samples: int = 0
    operations: int = 0
    tokens: int = 0
    # The size of each sample's input in a padded micro-batch, by the positions of its samples.
    lengths: dict[range, int] = field(default_factory=dict)
    # What the trainer of a library has measured in each micro-batch.
    metrics: list[dict[str, Any]] = field(default_factory=list)
    # The calls of `log` in each micro-batch. In the whole step's work, it has the argument of each call that one process would make.
    logs: list[dict[str, Any]] = field(default_factory=list)


class WorkCounter:
    """The trainers exchange their counts beside the gradients. If only those arrive, the step stands, and the others count it again.

    Args:
        shares_logs: Whether a subclass may call `log` while it computes a batch.
        track_tokens: The stock method that adds a batch's tokens to the Trainer's state.
        prepare: Turns a batch of the loader into the one that `training_step` gets.
    """

    def __init__(
        self, trainer: Any, shares_metrics: bool, shares_logs: bool, track_tokens: Callable[[Any], None], prepare: Callable[[Any], Any]
    ) -> None:
        self._trainer = trainer
        self._job: Job = trainer.job
        self._shares_metrics = shares_metrics
        self._metrics = BatchMetrics(trainer)
        self._shares_logs = shares_logs
        # The arguments of those calls in the current micro-batch.
        self._calls: list[dict[str, Any]] | None = None
        self._track_tokens = track_tokens
        self._prepare = prepare
        self._trainers = 1
        self._logs: StepLogs | None = None
        self._operations_per_input: int | None = None
        self._is_counted = hasattr(trainer.model, "num_parameters") or trainer.args.include_num_input_tokens_seen != "no"

    @contextlib.contextmanager
    def counting(self, work: Work, computing: Computation, batch: Any) -> Iterator[None]:
        """Encloses `training_step`."""
        step, positions = computing.step, computing.micro_batch.positions
        calls: list[dict[str, Any]] = []
        self._calls = calls if self._shares_logs else None
        try:
            with self._metrics.collecting_apart(work.metrics) if self._shares_metrics else contextlib.nullcontext():
                yield
        finally:
            self._calls = None
        # As under DistributedDataParallel, only the calls of rank 0 count.
        if calls and not computing.micro_batch.rank:
            work.logs.append({"batch": step.batch_index, "calls": [self._logged_parts(*call) for call in enumerate(calls)]})
        if self._shares_metrics:
            work.metrics[-1] |= {"batch": step.batch_index, "weight": _predicted_labels(batch, step.weight), "samples": len(positions)}
            work.metrics[-1]["parts"] = self._parts_of(work.metrics[-1], has_labels=_has_token_labels(batch))
        self._count(work, batch, len(positions))
        if self._is_counted and (length := self._padded_length(batch, len(positions))):
            work.lengths[positions] = length

    def puts_off(self, values: dict[str, Any]) -> bool:
        """Gets the argument of `log`. Returns whether that call has to wait for the other parts of its batch."""
        if self._calls is not None:
            self._calls.append(dict(values))
        return self._calls is not None

    def _logged_parts(self, index: int, values: dict[str, Any]) -> dict[str, Any]:
        numbers = numbers_in(values)
        parts = {name: self._job.runner.log_part(_name_in_call(name, index), value) for name, value in numbers.items()}
        others = {name: value for name, value in values.items() if name not in numbers and can_travel(value)}
        return {"parts": parts, "others": others}

    def _parts_of(self, metrics: dict[str, Any], has_labels: bool) -> dict[str, list[LoggedPart]]:
        """The number of tokens is a running total, which `trl.add_metrics` continues."""
        weight = metrics["weight"] if has_labels else None
        lists = {name: values for name, values in metrics["lists"].items() if name != "num_tokens"}
        metrics["lists"] = {name: values for name, values in metrics["lists"].items() if name not in lists}

        def part(name: str, index: int, value: Any) -> LoggedPart:
            return self._job.runner.log_part(_name_in_call(name, index), float(value), weight=weight)

        return {name: [part(name, *item) for item in enumerate(values)] for name, values in lists.items()}

    def _padded_length(self, batch: Any, samples: int) -> int | None:
        """Returns the size of a sample's input if all samples of the whole batch would have the largest such size among its parts."""
        inputs = self._main_input(batch)
        if not isinstance(inputs, torch.Tensor) or inputs.dim() == 0:
            return None
        size = inputs.numel() / samples
        part = self._job.runner.log_part("total_flos", size, "max" if len(inputs) % samples == 0 else "mean", samples)
        return round(size) if part["rule"] == "max" else None

    def _count(self, work: Work, batch: Any, samples: int) -> None:
        work.samples += samples
        work.operations += self._operations(batch)
        with replaced(self._trainer.state, num_input_tokens_seen=0):
            self._track_tokens(batch)
            work.tokens += self._trainer.state.num_input_tokens_seen

    def _operations(self, batch: Any) -> int:
        """The stock estimate is proportional to the size of the input, but walks through the whole model twice for each batch."""
        estimate: Callable[[Any], int] = self._trainer.floating_point_ops
        inputs = self._main_input(batch)
        is_stock = getattr(estimate, "__module__", None) == "transformers.trainer"
        if not (is_stock and isinstance(inputs, torch.Tensor) and inputs.numel() > 0):
            return estimate(batch)
        if self._operations_per_input is None:
            self._operations_per_input = estimate(batch) // inputs.numel()
        return self._operations_per_input * inputs.numel()

    def _main_input(self, batch: Any) -> Any:
        return batch.get(getattr(self._trainer.model, "main_input_name", "input_ids")) if isinstance(batch, Mapping) else None

    def begin_step(self, own: Callable[[], Work]) -> None:
        self._logs = None
        gathers = self._shares_metrics or self._shares_logs
        if (self._is_counted or gathers) and takes_steps_together():
            value = (lambda: [own().metrics, own().logs]) if gathers else None
            self._logs = self._job.runner.logs = StepLogs(lambda: self._counts(own()), value)

    def total(self, own: Work) -> Work:
        """Returns the work of the whole step. All trainers must call it, before the weights change."""
        logs = self._logs
        if logs is None:
            return own
        sizes = [len(batch.positions) for batch in self._job.runner.latest_batches()]
        total, samples = self._sum_counts(logs, sizes), sum(sizes)
        gathered = [] if logs.value is None else self._job.gather([own.metrics, own.logs], logs.rows)
        parts = [part for metrics, _ in gathered for part in metrics]
        total.metrics = _join_by_rules(parts, self._job)
        has_metrics = not self._shares_metrics or sum(part["samples"] for part in parts) == samples
        total = total if total.samples == samples and has_metrics else self._count_again(total.metrics)
        total.logs = _join_calls([part for _, calls in gathered for part in calls], self._job)
        return total

    def _counts(self, own: Work) -> list[int]:
        batches = [batch.positions for batch in self._job.runner.latest_batches()]
        first, lengths = batches[0].start, [0] * sum(map(len, batches))
        for positions, length in own.lengths.items():
            lengths[positions.start - first : positions.stop - first] = [length] * len(positions)
        return [own.samples, own.operations, own.tokens, *lengths]

    def _sum_counts(self, logs: StepLogs, sizes: list[int]) -> Work:
        """After a failure, the result lacks some of the step's samples."""
        sums, group = logs.sums, self._job.runner.group()
        if group is not None:
            self._trainers = group[1]
        if sums is None:
            own = torch.tensor(logs.counts(), dtype=torch.float64, device="cpu")
            sums = own if group is None else group[0](own)
        samples, operations, tokens, *lengths = map(int, sums.nan_to_num().tolist())
        if all(lengths):
            # A whole batch would be padded to the length of its longest part.
            edges = itertools.pairwise([0, *itertools.accumulate(sizes)])
            padded = sum((end - start) * max(lengths[start:end]) for start, end in edges)
            computed = sum(lengths)
            operations = operations * padded // computed
            if self._trainer.args.include_num_input_tokens_seen == "all":
                tokens = tokens * padded // computed
        return Work(samples, operations, tokens)

    def _count_again(self, known_metrics: list[dict[str, Any]]) -> Work:
        # A further call of the script's own methods could change its state.
        is_stock = not own_methods(self._trainer).keys() & {"compute_loss", "training_step"}
        measures = self._shares_metrics and is_stock and self._trainers <= _MAX_REPEATED_SHARES
        work = Work()
        for given, samples in self._job.runner.read_again():
            batch = self._prepare(given)
            self._count(work, batch, samples)
            measures = measures and self._measure(work, batch)
        if self._shares_metrics and not measures:
            logger.info("the values that TRL logs lack some samples of this step, because the group of trainers has changed")
            work.metrics = known_metrics
        return work

    def _measure(self, work: Work, batch: Any) -> bool:
        """Returns whether the whole batch has fitted in the device's memory."""
        trainer = self._trainer
        with contextlib.suppress(torch.OutOfMemoryError):
            with torch.no_grad(), without_compiling(), preserving_buffers(trainer.model), self._metrics.collecting_apart(work.metrics):
                compat.run_training_forward(trainer, batch)
            return True
        return False


def _has_token_labels(batch: Any) -> bool:
    labels = batch.get("labels") if isinstance(batch, Mapping) else None
    return isinstance(labels, torch.Tensor) and labels.dim() == 2


def _predicted_labels(batch: Any, default: float) -> float:
    """TRL's means never cover the first label of a text, which the Trainer counts for some models."""
    return int((batch["labels"][:, 1:] != IGNORED).sum()) if _has_token_labels(batch) else default


def _by_batch(parts: list[dict[str, Any]]) -> list[list[dict[str, Any]]]:
    return [[part for part in parts if part["batch"] == batch] for batch in sorted({part["batch"] for part in parts})]


def _name_in_call(name: str, index: int) -> str:
    return name if index == 0 else f"{name} (call {index + 1})"


def _join_calls(parts: list[dict[str, Any]], job: Job) -> list[dict[str, Any]]:
    """Returns the arguments of `log` for whole batches. A value that is no number is that of the first part."""
    joined = []
    for own in _by_batch(parts):
        for index, calls in enumerate(itertools.zip_longest(*(part["calls"] for part in own), fillvalue={"parts": {}, "others": {}})):
            values = {name: value for call in reversed(calls) for name, value in call["others"].items()}
            for name in dict.fromkeys(name for call in calls for name in call["parts"]):
                values[name] = job.runner.join_logged(
                    _name_in_call(name, index), [call["parts"][name] for call in calls if name in call["parts"]]
                )
            joined.append(values)
    return joined


def _join_by_rules(parts: list[dict[str, Any]], job: Job) -> list[dict[str, Any]]:
    """TRL lists one value for each batch. The trials have shown how that follows from those of its parts."""
    joined = []
    for own in _by_batch(parts):
        lists = dict(own[0]["lists"])
        for name in sorted({name for part in own for name in part["parts"]}):
            calls = itertools.zip_longest(*(part["parts"].get(name, []) for part in own))
            lists[name] = [job.runner.join_logged(name, [part for part in call if part is not None]) for call in calls]
        sums = [item for part in own for item in part.get("sums", ())]
        joined.append({"lists": lists, "tokens": sum(part["tokens"] for part in own), "sums": sums})
    return joined
