"""Notices changes to the state that the trainers neither share nor save in checkpoints, during a run and when it resumes."""

import functools
import hashlib
import math
import re
from collections.abc import Callable, Collection, Sequence

import torch
from torch import nn

from ..compat.torch import uncompiled, version_of
from ..devices.chunks import chunks_of
from ..errors import UsageError, examples
from .quantized import dequantized

# A fingerprint reads a tensor as a matrix with this many columns, and this many rows at a time.
_COLUMNS = 2**10
_ROWS = 2**10
_PROJECTIONS = 3
# A job's record holds the fingerprints, and is limited to 64 KiB.
_MAX_FINGERPRINTS = 100


class FrozenState:
    """Watches a module's frozen parameters, except those in `shared`, and the keys of its `state_dict`."""

    def __init__(self, model: nn.Module, shared: Collection[str] = ()) -> None:
        self._model = model
        self._parameters = {name: p for name, p in model.named_parameters() if not p.requires_grad and name not in shared}
        self._checksums = {name: _checksum(parameter) for name, parameter in self._parameters.items()}
        self._versions = {name: version_of(parameter) for name, parameter in self._parameters.items()}
        self._keys = set(model.state_dict())

    def written(self) -> list[str]:
        """Returns the parameters that were written to. This is fast, but misses what is written through `data`."""
        return [name for name, parameter in self._parameters.items() if version_of(parameter) != self._versions[name]]

    def changed(self) -> list[str]:
        """Returns the parameters that have other values. This reads all of them."""
        current = dict(self._model.named_parameters())
        return [name for name in self._parameters if name not in current or _checksum(current[name]) != self._checksums[name]]

    def check_quickly(self) -> None:
        if self.written():
            self.check()
            self._versions = {name: version_of(parameter) for name, parameter in self._parameters.items()}

    def check(self) -> None:
        self.check_keys()
        names = self.changed()
        if names:
            raise UsageError(
                f"the frozen parameters {examples(names)} have changed, which a restart would undo; change them only in forward(), "
                'and list them in the file, as in updated_parameters = ["ema.*"]'
            )

    def check_keys(self) -> None:
        names = sorted(self._keys ^ set(self._model.state_dict()))
        if names:
            raise UsageError(
                f"the module adds or removes {examples(names)} of its state_dict when it runs, so the trained model would not load into "
                "a new module; create such tensors in __init__, or register them with persistent=False"
            )


def fingerprints(names: Collection[str], read: Callable[[str], torch.Tensor]) -> dict[str, str]:
    """Returns `frozenValues` of training/checkpoint/frozen-values.ts, with which a resumed run recognizes its frozen parameters.

    Checkpoints store the result, so its formula must never change. If there are many parameters, those whose names differ only in
    their numbers share a fingerprint.

    Args:
        names: The frozen parameters.
        read: Returns all values of one of them, which are not kept.
    """
    groups = {name: name for name in names}
    if len(groups) > _MAX_FINGERPRINTS:
        groups = {name: re.sub(r"\d+", "*", name) for name in names}
    if len(set(groups.values())) > _MAX_FINGERPRINTS:
        groups = dict.fromkeys(names, "*")
    sums: dict[str, torch.Tensor] = {}
    for name, group in groups.items():
        sums[group] = sums.get(group, 0) + _sums_of(read(name), name)
    result = {}
    for group, numbers in sums.items():
        squares, *products = numbers.tolist()
        result[group] = " ".join(f"{number:.7g}" for number in [math.sqrt(squares), *products])
    return result


def absolute_sum(parameter: torch.Tensor) -> float:
    """Returns the number with which trainers compare a frozen parameter."""
    values = dequantized(parameter).detach()
    is_divisible = type(values).__name__ != "DTensor" and values.layout == torch.strided
    chunks = chunks_of(values.as_subclass(torch.Tensor)) if is_divisible else [(values,)]
    return sum(chunk.float().abs().sum().item() for (chunk,) in chunks)


def script_fingerprints(objects: Sequence[object]) -> dict[str, str]:
    """Returns `fingerprints` for the arguments of `attach`, before they are split. A module without trained parameters is stored whole."""
    optimizers = [value for value in objects if isinstance(value, torch.optim.Optimizer)]
    optimized = {parameter for optimizer in optimizers for group in optimizer.param_groups for parameter in group["params"]}
    stored = {parameter for parameter in optimized if parameter.requires_grad}
    modules = [uncompiled(value) for value in objects if isinstance(value, nn.Module)]
    trained = [module for module in modules if not stored.isdisjoint(module.parameters())]
    stored.update(parameter for module in modules if module not in trained for parameter in module.parameters())
    model = trained[0] if len(trained) == 1 else nn.ModuleList(trained)
    return fingerprints([name for name, parameter in model.named_parameters() if parameter not in stored], model.get_parameter)


@torch.no_grad()
def _sums_of(tensor: torch.Tensor, name: str) -> torch.Tensor:
    """Returns the sum of the squares, and the products with some patterns of signs that follow from the name.

    A hash would also notice the last bits, in which random values differ between kinds of CPUs. A sum would miss a few changed rows.
    """
    values = dequantized(tensor).detach().to_dense().flatten()
    if values.is_complex():
        values = torch.view_as_real(values).flatten()
    across = _pattern(name, _COLUMNS)
    sums = torch.zeros(1 + _PROJECTIONS, dtype=torch.float64, device="cpu")
    for index, block in enumerate(values.split(_ROWS * _COLUMNS)):
        finite = block.to("cpu", torch.float32).nan_to_num(0, 0, 0)
        rows = nn.functional.pad(finite, (0, -len(finite) % _COLUMNS)).view(-1, _COLUMNS)
        down = _pattern(str(index), _ROWS)[: len(rows)]
        sums[0] += finite.dot(finite)
        sums[1:] += (rows @ across * down).sum(0)
    return sums


@functools.lru_cache(maxsize=256)
def _pattern(key: str, count: int) -> torch.Tensor:
    """Returns a table of 1 and -1 that looks random, and is the same with every release of PyTorch."""
    bits = hashlib.shake_128(key.encode()).digest(count * _PROJECTIONS)
    signs = [1 if byte % 2 else -1 for byte in bits]
    return torch.tensor(signs, dtype=torch.float32, device="cpu").view(count, _PROJECTIONS)


def _checksum(tensor: torch.Tensor) -> str:
    """The sum alone would miss the updates of a softmax layer, which add up to 0. It returns text, because NaN does not equal itself."""
    values = tensor.detach() if tensor.is_complex() else dequantized(tensor).detach().double()
    return f"{values.sum().item()} {torch.linalg.vector_norm(values).item()}"
