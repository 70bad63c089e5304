"""The means that the trainers of ms-swift keep in `custom_metrics`. Each has a sum and a count, and gets numbers or whole arrays."""

import contextlib
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from .patching import replaced

# The start of such a mean's name among the lists of compat/trl.py.
_PREFIX = "custom_metrics/"


def means_of(trainer: Any) -> dict[str, Any] | None:
    """Returns the trainer's `custom_metrics` if it has them."""
    means = getattr(trainer, "custom_metrics", None)
    training = means.get("train") if isinstance(means, dict) else None
    is_known = isinstance(training, defaultdict) and type(training.default_factory and training.default_factory()).__name__ == "MeanMetric"
    return means if is_known else None


class _Updates:
    """Stands for a mean in a micro-batch. A number describes the whole batch, but the items of an array count one by one."""

    def __init__(self) -> None:
        self.numbers: list[float] = []
        self.total, self.count = 0.0, 0

    def update(self, value: Any) -> None:
        if isinstance(value, list | tuple) or getattr(value, "ndim", 0) > 0:
            self.total += float(sum(value) if isinstance(value, list | tuple) else value.sum().item())
            self.count += len(value)
        else:
            self.numbers.append(float(value.item() if hasattr(value, "item") else value))


@contextlib.contextmanager
def collecting_apart(trainer: Any, parts: list[dict[str, Any]]) -> Iterator[None]:
    """Adds what the trainer measures meanwhile to the last of `parts`, instead of to its own means."""
    updates: dict[str, _Updates] = defaultdict(_Updates)
    with replaced(trainer, custom_metrics=trainer.custom_metrics | {"train": updates}):
        yield
    parts[-1]["lists"] |= {_PREFIX + name: own.numbers for name, own in updates.items() if own.numbers}
    parts[-1]["sums"] = [(name, own.total, own.count) for name, own in updates.items() if own.count > 0]


def add_metrics(trainer: Any, part: dict[str, Any]) -> dict[str, Any]:
    """Returns the rest of the part."""
    means, lists = trainer.custom_metrics["train"], dict(part["lists"])
    for name in [name for name in lists if name.startswith(_PREFIX)]:
        means[name.removeprefix(_PREFIX)].update(lists.pop(name))
    for name, total, count in part.get("sums", ()):
        means[name].state += total
        means[name].count += count
    return part | {"lists": lists}


def collected_sums(trainer: Any) -> list[tuple[str, float, int]]:
    return [(name, float(mean.state), mean.count) for name, mean in sorted(trainer.custom_metrics["train"].items()) if mean.count > 0]


def load_sums(trainer: Any, sums: list[Any]) -> None:
    trainer.custom_metrics["train"].clear()
    add_metrics(trainer, {"lists": {}, "sums": sums})
