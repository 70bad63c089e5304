"""Warns when a forecasting model uses the mean of a cut batch. It does so for few samples, which the check of the loss would miss."""

import contextlib
from collections.abc import Iterator

import torch
from torch import nn

from ...compat.mean_scalers import noting_empty_windows, scalers_in
from ...differences import report_difference
from ...wording import ranks_flag
from ..trainers.trainer import Trainer


class EmptyWindows:
    def __init__(self, model: nn.Module, trainer: Trainer) -> None:
        self._scalers = scalers_in(model) if trainer.is_on_mesh else []
        self._trainer = trainer

    @contextlib.contextmanager
    def computing(self, is_cut: bool) -> Iterator[None]:
        """Encloses a trainer's micro-batches."""
        found: list[torch.Tensor] = []
        with contextlib.ExitStack() as patches:
            for scaler in self._scalers if is_cut else ():
                patches.enter_context(noting_empty_windows(scaler, found.append))
            yield
        if not any(found):
            return
        name, self._scalers = type(self._scalers[0]).__name__, []
        if self._trainer.agree("empty_windows", True)[1]:
            report_difference(
                f"{name} scales a window without observed values by the mean of its batch, so the result depends on how a batch is "
                f"divided; give the model a default_scale, or pass {ranks_flag()}"
            )
