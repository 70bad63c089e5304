"""Tells whether a port and its original have had other random numbers in an update, although draws.py seeds both."""

import multiprocessing
from typing import Any

import torch
from torch.utils.data import DataLoader

from .draws import OriginalDraws
from .values import agree

_CHECKSUM_ROUNDING = 1e-11
_INNER_LOOP = "the inner loop draws other random numbers than under stock PyTorch; make them constant in both scripts for this check"
_LOADER = "the loader draws other random numbers than under stock PyTorch; turn off its augmentation for this check"
_ORDER = "other random draws change the original's order of samples; give the loader a generator of its own in both scripts"
BETWEEN_STEPS = "the code between two steps draws other random numbers than under stock PyTorch; give it a generator of its own"


class Chance:
    """`port` has the facts of port.json."""

    def __init__(self, port: dict[str, Any], draws: OriginalDraws) -> None:
        self._port, self._draws = port, draws
        draws.is_enabled = port["shares_draws"]
        self._port_draws = set(port["other_draws"])
        self._has_other_draws = self._has_random_order = False
        # With this `micro_batch_size`, the port would compute the original's batches, and so draw as many numbers at once.
        self.better_micro_batch_size: int | None = None

    @property
    def has_other_draws(self) -> bool:
        """Whether the original has drawn numbers outside its passes that the port has not, so that its scores may differ."""
        self._has_other_draws |= not self._port_draws.issuperset(self._draws.between)
        self._draws.between.clear()
        return self._has_other_draws

    def expect(self, update: dict[str, Any]) -> None:
        """Prepares the draws for the port's next update."""
        draws = self._draws
        draws.key, draws.next_key, draws.order = update["key"], update["next_key"], update.get("order")
        if draws.order is not None:
            self._has_random_order, draws.has_port_order = bool(draws.order), not draws.has_updated

    def explanation(self, own: dict[str, Any], port: dict[str, Any], has_same_inputs: bool) -> str | None:
        """Returns the draws that can explain another gradient, given both scripts' descriptions of an update."""
        loader, loader_draws = self._draws.loader, self._port["loader_draws"]
        has_same_rows = _has_same_rows(own["input_shapes"], port["input_shapes"])
        is_cut_otherwise = has_same_rows and own["input_shapes"] != port["input_shapes"]
        # Draws of different sizes can leave a GPU's generator in the same state.
        may_differ = port["is_random"] or (port["draws"] and torch.cuda.is_initialized())
        shares_samples = loader_draws == "shared" and self._draws.is_enabled and _reads_with_seeds(loader) and not is_cut_otherwise
        # Random changes can be small, or leave the sum of the magnitudes as it is.
        has_same_inputs &= agree(own["input_checksum"], port["input_checksum"], _CHECKSUM_ROUNDING)
        reason = None
        if (has_same_rows and own["draws"] and port["draws"] and own["draws"] != port["draws"]) or (is_cut_otherwise and may_differ):
            reason = _INNER_LOOP
        elif loader_draws is not None and not (shares_samples or has_same_inputs):
            reason = _LOADER
        if reason is not None:
            size = None if loader is None else loader.batch_size
            if is_cut_otherwise and self._port["micro_batch_size"] not in (None, size):
                self.better_micro_batch_size = size
            return reason
        if has_same_inputs:
            return None
        if self._has_random_order and not self._draws.has_port_order:
            return _ORDER
        return BETWEEN_STEPS if self.has_other_draws and has_same_rows else None


def _has_same_rows(own: list[list[int]], port: list[list[int]]) -> bool:
    """Compares the shapes of the inputs in each pass. If the number of passes differs, the rows may also be in the second dimension."""
    dimensions = (0,) if len(own) == len(port) else (0, 1)
    return any(_total(own, dimension) == _total(port, dimension) for dimension in dimensions)


def _total(shapes: list[list[int]], dimension: int) -> int:
    return sum(shape[dimension] if dimension < len(shape) else 1 for shape in shapes)


def _reads_with_seeds(loader: DataLoader[Any] | None) -> bool:
    """Only a forked worker has this process's patches."""
    if loader is None or loader.num_workers == 0:
        return loader is not None
    return bool((loader.multiprocessing_context or multiprocessing).get_start_method() == "fork")
