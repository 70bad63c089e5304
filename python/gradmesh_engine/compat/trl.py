"""The private names of TRL's trainers, and their patches."""

import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

from .patching import replaced


def keeps_completions(trainer: Any) -> bool:
    """Whether a trainer generates the completions of all accumulated batches at once."""
    return hasattr(trainer, "_buffered_inputs") and hasattr(trainer, "_generate_and_score_completions")


def train_on_slices(
    trainer: Any, training_step: Callable[[], object], compute_loss: Callable[..., Any], slices: int, iteration: int, completions: Any
) -> Any:
    """Makes a trainer treat a batch as a whole generation batch, and calls `training_step` for each slice. Returns the completions.

    Args:
        completions: The result of an earlier iteration over the same prompts. With None, the trainer generates new ones.
    """
    trainer._step = iteration * slices
    trainer._buffered_inputs = completions
    counts = {name: slices for name in ("steps_per_generation", "gradient_accumulation_steps") if hasattr(trainer.args, name)}
    with (
        replaced(trainer.args, **counts),
        replaced(trainer, current_gradient_accumulation_steps=slices, compute_loss=compute_loss),
    ):
        for _ in range(slices):
            training_step()
    return trainer._buffered_inputs


def latest_completions(trainer: Any, count: int) -> dict[str, Any]:
    """Returns the last rows of the table for `log_completions`. Each of its items is a column, or has several by their names."""

    def last_rows(columns: Any) -> Any:
        return {name: last_rows(own) for name, own in columns.items()} if isinstance(columns, dict) else list(columns)[-count:]

    table: dict[str, Any] = last_rows(getattr(trainer, "_logs", {}))
    return table


def show_completions(trainer: Any, parts: list[dict[str, Any]]) -> None:
    """Adds results of `latest_completions` to that table. It holds one generation batch, so they replace the trainer's own rows."""
    for name, columns in trainer._logs.items():
        for part in parts:
            if not isinstance(columns, dict):
                columns.extend(part[name])
                continue
            # A reward function may have added its column in only some parts.
            for key in dict.fromkeys(key for other in parts for key in other[name]):
                columns[key].extend(part[name].get(key, [None] * len(part["prompt"])))


# TRL's experimental trainers and that of sentence-transformers add the values of each batch to these attributes.
RECORDS = ("_stored_metrics", "accum_loss_components")


def collects_metrics(trainer: Any) -> bool:
    """Whether a trainer lists values of each batch, and logs their means."""
    return hasattr(trainer, "_total_train_tokens") and isinstance(getattr(trainer, "_metrics", {}).get("train"), defaultdict)


def collected_metrics(trainer: Any) -> dict[str, Any]:
    return {"lists": dict(sorted(trainer._metrics["train"].items())), "tokens": trainer._total_train_tokens}


def load_metrics(trainer: Any, collected: dict[str, Any]) -> None:
    trainer._metrics["train"] = defaultdict(list, collected["lists"])
    trainer._total_train_tokens = collected["tokens"]


@contextlib.contextmanager
def collecting_apart(trainer: Any, parts: list[dict[str, Any]]) -> Iterator[None]:
    """Appends what the trainer collects meanwhile to `parts`, instead of to its own values."""
    with replaced(trainer, _metrics=trainer._metrics | {"train": defaultdict(list)}, _total_train_tokens=0):
        yield
        parts.append(collected_metrics(trainer))


def add_metrics(trainer: Any, part: dict[str, Any]) -> None:
    trainer._total_train_tokens += part["tokens"]
    lists = trainer._metrics["train"]
    for name, values in part["lists"].items():
        lists[name] = [trainer._total_train_tokens] if name == "num_tokens" else lists[name] + values
