"""The private names of TRL's trainers that generate completions, and their patch."""

from collections.abc import Callable
from typing import Any

from .patching import replaced


def train_on_slices(
    trainer: Any, training_step: Callable[[], object], compute_loss: Callable[..., Any], slices: int, completions: Any
) -> Any:
    """Makes a trainer treat a batch as a whole generation batch, and calls `training_step` for each slice. Returns the completions.

    Args:
        completions: The result of an earlier iteration over the same prompts. With None, the trainer generates new ones.
    """
    iteration = trainer.state.global_step % trainer.num_iterations
    trainer._step = iteration * slices
    trainer._buffered_inputs = completions
    with (
        replaced(trainer.args, steps_per_generation=slices, gradient_accumulation_steps=slices),
        replaced(trainer, current_gradient_accumulation_steps=slices, compute_loss=compute_loss),
    ):
        for _ in range(slices):
            training_step()
    return trainer._buffered_inputs
