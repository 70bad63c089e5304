"""The mean scaler of GluonTS, and its copies in the forecasting models of transformers.

Without a `default_scale`, it scales a window that has no observed value by the mean of the window's batch.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn

from .patching import replaced_method


def scalers_in(model: nn.Module) -> list[Any]:
    """Returns those that fall back on the mean of the batch. That of GluonTS is no module, but an attribute of one."""
    values = (value for layer in model.modules() for value in (layer, vars(layer).get("scaler")))
    scalers = (value for value in values if type(value).__name__.endswith("MeanScaler"))
    return [scaler for scaler in scalers if hasattr(scaler, "dim") and getattr(scaler, "default_scale", 0) is None]


@contextlib.contextmanager
def noting_empty_windows(scaler: Any, note: Callable[[torch.Tensor], None]) -> Iterator[None]:
    """Tells `note` for each call of a scaler whether any window had no observed value. That does not wait for the device."""
    name = "forward" if isinstance(scaler, nn.Module) else "__call__"
    scale = getattr(type(scaler), name)

    def note_and_scale(data: torch.Tensor, observed_indicator: torch.Tensor) -> Any:
        note((observed_indicator.sum(scaler.dim) == 0).any())
        return scale(scaler, data, observed_indicator)

    with replaced_method(type(scaler), name, scaler, note_and_scale):
        yield
