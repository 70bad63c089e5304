"""Adapts the trainers of TRL that generate a group of completions for each prompt, such as GRPO's."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from gradmesh_engine.compat import transformers as compat
from gradmesh_engine.compat.patching import replaced
from gradmesh_engine.compat.trl import train_on_slices
from gradmesh_engine.interface import Step, StepLayout, UsageError, is_on_trainer, logger

# The losses that are a mean over the completions' tokens. The others are a mean over the completions.
_TOKEN_LOSSES = ("bnpo", "cispo", "dapo", "vespo")


class Generation:
    """A step is one generation batch, which the trainers divide between its groups.

    Each trainer lets TRL treat its part as a whole generation batch, and accumulate the gradient over slices of it.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer, arguments = trainer, trainer.args
        if arguments.steps_per_generation != arguments.gradient_accumulation_steps:
            raise UsageError("a step trains on one generation batch; omit steps_per_generation and generation_batch_size")
        # With `num_iterations`, later steps train on the same completions. They are kept by the micro-batch's place in the step.
        self._completions: dict[tuple[int, int], Any] = {}
        self._generation: int | None = None

    @classmethod
    def of(cls, trainer: Any) -> "Generation | None":
        return cls(trainer) if hasattr(trainer.args, "steps_per_generation") and hasattr(trainer, "num_generations") else None

    @contextlib.contextmanager
    def building_loader(self, ranks: int | None) -> Iterator[StepLayout]:
        """TRL's loader would repeat each generation batch for each of its slices."""
        trainer, arguments = self._trainer, self._trainer.args
        aggregation = getattr(arguments, "multi_objective_aggregation", None)
        spans_groups = getattr(arguments, "scale_rewards", None) == "batch" or aggregation == "normalize_then_sum"
        if is_on_trainer() and (spans_groups or getattr(arguments, "normalize_advantages", False)):
            logger.warning("the rewards are normalized over one trainer's part of a step, and not over the whole step")
        size = arguments.generation_batch_size
        compat.set_loader_batch_size(trainer, size)
        with replaced(arguments, steps_per_generation=1, generation_batch_size=size * (ranks or 1)):
            yield StepLayout(ranks=ranks, group_size=trainer.num_generations)

    def compute(self, step: Step, batch: list[Any], training_step: Callable[..., Any], model: Any) -> None:
        """Generates the completions of some groups, and computes their gradient."""
        trainer, size = self._trainer, len(batch)
        # TRL's slices have equal sizes.
        slices = next(count for count in range(1, size + 1) if size % count == 0 and size // count <= trainer.args.train_batch_size)
        place = (trainer.job.runner.computing.offset, size)
        generation = trainer.state.global_step // trainer.num_iterations
        if generation != self._generation:
            self._generation, self._completions = generation, {}
        compute_loss = trainer.compute_loss

        def weighted_loss(model: Any, inputs: Any, **kwargs: Any) -> Any:
            if getattr(trainer, "loss_type", None) in _TOKEN_LOSSES:
                step.weight = float(inputs["num_items_in_batch"])
            return compute_loss(model, inputs, **kwargs)

        earlier = self._completions.get(place)
        self._completions[place] = train_on_slices(trainer, lambda: training_step(model, batch, None), weighted_loss, slices, earlier)
