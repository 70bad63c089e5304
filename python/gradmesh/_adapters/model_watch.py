"""Notices that hooks change the model where their changes do not act as in one process."""

from collections.abc import Sequence

from torch import nn

from gradmesh_engine.interface import report_difference

from .common import checksums

BETWEEN_BATCHES = "between the accumulated batches of a step, which the trainers compute at once"


class ModelWatch:
    """Reading the model waits for its device, so only the rounds 1, 2, 4, 8 and so on are watched.

    Args:
        used: The modules whose frozen weights and buffers matter too.
        warning: It is given once, with the kind of the changed tensors in place of `{}`.
    """

    def __init__(self, model: nn.Module, used: Sequence[nn.Module], warning: str) -> None:
        self._model = model
        self._used = used
        self._warning = warning
        self._rounds = 0
        self._has_warned = False
        self._before: dict[str, str] | None = None

    def begin(self) -> None:
        self._rounds += 1
        is_due = self._rounds.bit_count() == 1 and not self._has_warned
        self._before = self._read() if is_due else None

    def check(self) -> None:
        """Warns if the model has changed since `begin`."""
        if self._before is None:
            return
        changed = [kind for kind, sums in self._read().items() if sums != self._before[kind]]
        if changed:
            self._before, self._has_warned = None, True
            report_difference(self._warning.format(changed[0]))

    def _read(self) -> dict[str, str]:
        trained = [own for own in self._model.parameters() if own.requires_grad]
        # Quantized weights are of a subclass, which may lack the operators for a sum.
        frozen = [own for module in self._used for own in module.parameters() if not own.requires_grad and type(own) is nn.Parameter]
        return {
            "weights": checksums(trained + frozen),
            "gradients": checksums([own.grad for own in trained]),
            "buffers": checksums([own for module in self._used for own in module.buffers()]),
        }
