"""Adapts the trainers of TRL that generate completions for each prompt, such as GRPO's."""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from gradmesh_engine.compat import transformers as compat
from gradmesh_engine.compat import trl
from gradmesh_engine.compat.patching import replaced
from gradmesh_engine.interface import Step, StepLayout, StepLogs, UsageError, is_on_trainer, logger, report_difference

from .._adapters.common import can_travel
from ._generation_logs import join_measures, measures_of
from ._work import Work

# The losses that are a mean over the completions' tokens, as is that of a distillation. The others are a mean over the completions.
_TOKEN_LOSSES = ("bnpo", "cispo", "dapo", "vespo")


class Generation:
    """A step is one generation batch, which the trainers divide between its groups.

    Each trainer lets TRL treat its part as a whole generation batch, and accumulate the gradient over slices of it.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer, arguments = trainer, trainer.args
        self._accumulation = arguments.gradient_accumulation_steps
        # A distillation has one completion for each prompt, and uses it once.
        self._has_groups = _has_groups(trainer)
        self._iterations = trainer.num_iterations if self._has_groups else 1
        if self._has_groups and arguments.steps_per_generation != self._accumulation:
            raise UsageError("a step trains on one generation batch; omit steps_per_generation and generation_batch_size")
        # With `num_iterations`, later steps train on the same completions. They are kept by the micro-batch's place in the step.
        self._completions: dict[tuple[int, int], Any] = {}
        self._generation: int | None = None

    @classmethod
    def of(cls, trainer: Any) -> Generation | None:
        return cls(trainer) if _has_groups(trainer) or trl.keeps_completions(trainer) else None

    @contextlib.contextmanager
    def building_loader(self, ranks: int | None) -> Iterator[StepLayout]:
        """TRL's loader would repeat each generation batch for each of its slices."""
        trainer, arguments = self._trainer, self._trainer.args
        if is_on_trainer() and (ranks or 1) > 1 and _normalizes_whole_step(arguments):
            report_difference("the rewards would be normalized over each rank's batch, and not over the whole step; pass --ranks 1")
        size = arguments.generation_batch_size if self._has_groups else arguments.per_device_train_batch_size * self._accumulation
        compat.set_loader_batch_size(trainer, size)
        whole = size * (ranks or 1)
        sizes = {"steps_per_generation": 1, "generation_batch_size": whole} if self._has_groups else {"per_device_train_batch_size": whole}
        with replaced(arguments, **sizes):
            yield StepLayout(ranks=ranks, group_size=trainer.num_generations if self._has_groups else 1)

    def compute_step(self, step: Step, batches: Iterable[Any], compute: Callable[[Any], object], shares_metrics: bool) -> Work:
        """Lets `compute` run on each slice of this trainer's micro-batches. Returns what is left to add to the Trainer's logs."""
        if self._trainer.job.ranks is None and _normalizes_whole_step(self._trainer.args):
            self._trainer.job.runner.keep_whole("the rewards are normalized over the whole step")
        if not shares_metrics:
            for batch in batches:
                self._compute(step, batch, compute)
            return Work()
        job, by_attempt = self._trainer.job, dict[int, list[dict[str, Any]]]()

        def own_parts() -> list[dict[str, Any]]:
            return by_attempt.setdefault(step.attempts, [])

        logs = job.runner.logs = StepLogs(value=own_parts)
        for batch in batches:
            part = self._measure(step, batch, compute)
            if not step.is_trial:
                own_parts().append(part)
        parts = [part for others in job.gather(own_parts(), logs.rows) for part in others]
        return self._join(sorted(parts, key=lambda part: part["start"]))

    def _compute(self, step: Step, batch: list[Any], compute: Callable[[Any], object]) -> Any:
        """Generates the completions of some groups, and computes their gradient. Returns the slices of the completions."""
        trainer, size = self._trainer, len(batch)
        # TRL's slices have equal sizes.
        slices = next(count for count in range(1, size + 1) if size % count == 0 and size // count <= trainer.args.train_batch_size)
        place = (trainer.job.runner.computing.offset, size)
        generation, iteration = divmod(trainer.state.global_step, self._iterations)
        if generation != self._generation:
            self._generation, self._completions = generation, {}
        compute_loss = trainer.compute_loss

        def weighted_loss(model: Any, inputs: Any, **kwargs: Any) -> Any:
            if not self._has_groups or getattr(trainer, "loss_type", None) in _TOKEN_LOSSES:
                step.weight = float(inputs["num_items_in_batch"])
            return compute_loss(model, inputs, **kwargs)

        earlier = self._completions.get(place)
        self._completions[place] = trl.train_on_slices(trainer, lambda: compute(batch), weighted_loss, slices, iteration, earlier)
        return self._completions[place]

    def _measure(self, step: Step, batch: list[Any], compute: Callable[[Any], object]) -> dict[str, Any]:
        """Computes a micro-batch, and returns what TRL would log of it."""
        trainer, collected = self._trainer, list[dict[str, Any]]()
        seen = trainer.state.num_input_tokens_seen
        with trl.collecting_apart(trainer, collected), replaced(trainer.state, num_input_tokens_seen=seen):
            slices = self._compute(step, batch, compute)
            new_tokens = trainer.state.num_input_tokens_seen - seen
        table = trl.latest_completions(trainer, len(batch)) if new_tokens > 0 else {}
        tokens = sum(float((own["completion_mask"] * own.get("tool_mask", 1)).sum()) for own in slices if "completion_mask" in own)
        clips_tokens = getattr(trainer, "importance_sampling_level", None) == "token"
        is_shown = getattr(trainer, "log_completions", False) and can_travel(table)
        return {
            "start": trainer.job.runner.computing.micro_batch.positions.start,
            "samples": len(batch),
            "tokens": new_tokens,
            "measures": measures_of(collected[0]["lists"], table.get("rewards", {}), len(batch), tokens or len(batch), clips_tokens),
            "table": table if is_shown else {},
        }

    def _join(self, parts: list[dict[str, Any]]) -> Work:
        trainer = self._trainer
        if sum(part["samples"] for part in parts) < sum(len(batch.positions) for batch in trainer.job.runner.latest_batches()):
            logger.info("the values that TRL logs lack some samples of this step, because the group of trainers has changed")
        elif all(part["table"] for part in parts):
            trl.show_completions(trainer, [part["table"] for part in parts])
        lists = {name: [value] for name, value in join_measures([part["measures"] for part in parts]).items()}
        tokens = sum(part["tokens"] for part in parts)
        # These trainers log the state's count of tokens, which also covers a training that the script has resumed.
        uncounted = trainer.state.num_input_tokens_seen + tokens - trl.collected_metrics(trainer)["tokens"]
        return Work(tokens=tokens, metrics=[{"lists": lists, "tokens": uncounted}])


def _normalizes_whole_step(arguments: Any) -> bool:
    settings = {"scale_rewards": "batch", "multi_objective_aggregation": "normalize_then_sum", "normalize_advantages": True}
    return any(getattr(arguments, name, None) == value for name, value in settings.items())


def _has_groups(trainer: Any) -> bool:
    return hasattr(trainer.args, "steps_per_generation") and hasattr(trainer, "num_generations")
