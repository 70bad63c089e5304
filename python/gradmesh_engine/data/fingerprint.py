"""Condenses samples of any type into a few values, by which trainers compare their data."""

import dataclasses
import functools
import itertools
import math
import os
import sys
import zlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch

# For each sample, a mark for each of its fields. A checksum stands for integers and text. Floats and pixels may differ slightly between
# machines, so they have two rounded numbers. None stands for a field that cannot be compared.
Mark = str | list[float] | None
Fingerprint = list[list[Mark]]

SAMPLES = 16
_MAX_FIELDS = 16
_MAX_VALUES = 2**18
_FEW_VALUES = 64
_MAX_DEPTH = 6


def fingerprint_of(samples: Iterable[Any]) -> Fingerprint:
    return [list(itertools.islice(_marks_of(sample, _MAX_DEPTH), _MAX_FIELDS)) for sample in samples]


def repeatable_part(first: Fingerprint, again: Fingerprint) -> Fingerprint:
    """Leaves out the fields that differ between two readings of the same samples, as with a transform that seeds itself."""
    varying = {field for pair in zip(first, again, strict=False) for field in _differing_fields(*pair)}
    return [[None if field in varying else mark for field, mark in enumerate(marks)] for marks in first]


def count_differences(first: Fingerprint, second: Fingerprint) -> int:
    """Returns the number of samples that differ."""
    return abs(len(first) - len(second)) + sum(bool(_differing_fields(*pair)) for pair in zip(first, second, strict=False))


def _differing_fields(first: list[Mark], second: list[Mark]) -> list[int]:
    return [field for field, pair in enumerate(itertools.zip_longest(first, second, fillvalue="")) if not _are_close(*pair)]


def _are_close(first: Mark, second: Mark) -> bool:
    if isinstance(first, list) and isinstance(second, list):
        return math.isclose(first[0], second[0], rel_tol=0.011) and abs(first[1] - second[1]) < 0.1
    return first is None or second is None or first == second


def _marks_of(value: Any, depth: int) -> Iterator[Mark]:
    if isinstance(value, torch.Tensor):
        yield _mark_of_tensor(value)
    elif isinstance(value, str | os.PathLike):
        # Each node has the project in another folder.
        text = str(value)
        yield _checksum(os.path.basename(text) if os.path.isabs(text) else text)
    elif value is None or isinstance(value, int | bytes):
        yield _checksum(value)
    elif isinstance(value, float):
        yield _mark_of_tensor(torch.tensor(value, dtype=torch.float64, device="cpu"))
    elif isinstance(value, list | tuple) and set(map(type, value)) == {int}:
        yield _checksum(list(value))
    elif depth > 0:
        for part in _parts_of(value):
            yield from _marks_of(part, depth - 1)


def _parts_of(value: Any) -> Iterable[Any]:
    if isinstance(value, Mapping):
        return [value[key] for key in sorted(value, key=str)]
    if isinstance(value, list | tuple):
        return [torch.tensor(value, dtype=torch.float64, device="cpu")] if set(map(type, value)) == {float} else value
    if "numpy" in sys.modules and (hasattr(type(value), "__array__") or hasattr(type(value), "__array_interface__")):
        values = sys.modules["numpy"].asarray(value)
        if values.dtype.kind == "f" or values.dtype == "uint8":
            return [torch.from_numpy(values.astype("float64"))]
        return [values.ravel()[:_MAX_VALUES].tolist()]
    if dataclasses.is_dataclass(value):
        return [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    return [] if callable(value) else getattr(value, "__dict__", {}).values()


def _mark_of_tensor(tensor: torch.Tensor) -> Mark:
    if type(tensor) is torch.Tensor and tensor.layout == torch.strided and not tensor.is_nested and tensor.numel() <= _FEW_VALUES:
        return _mark_of_few(tuple(tensor.flatten().tolist()), tensor.dtype)
    return _computed_mark(tensor)


@functools.lru_cache(SAMPLES * _MAX_FIELDS)
def _mark_of_few(values: tuple[Any, ...], dtype: torch.dtype) -> Mark:
    """The same samples are read again for each epoch and checkpoint."""
    return _computed_mark(torch.tensor(values, dtype=dtype, device="cpu"))


def _computed_mark(tensor: torch.Tensor) -> Mark:
    values = tensor.detach()
    if values.is_sparse:
        values = values.coalesce()
    if values.is_nested or values.layout != torch.strided:
        values = values.values()
    values = values.as_subclass(torch.Tensor).flatten()
    values = values[:: len(values) // _MAX_VALUES + 1].cpu()
    if values.is_complex():
        values = torch.cat([values.real, values.imag])
    if len(values) == 0 or not (values.is_floating_point() or values.dtype == torch.uint8):
        return _checksum(values.tolist())
    values = values.double().nan_to_num(0, 0, 0).clamp(-1e100, 1e100)
    magnitude = values.square().mean().sqrt().item()
    if magnitude == 0:
        return [0, 0]
    # A random projection tells apart samples with the same values in other places. A common offset must not hide that.
    centered = values - values.mean()
    weights = torch.rand(len(values), dtype=torch.float64, generator=torch.Generator().manual_seed(0), device="cpu") * 4 - 2
    spread = max(centered.norm().item(), 1e-3 * values.norm().item())
    pattern = (centered * weights).sum().item() / spread + values.mean().item() / magnitude
    return [float(f"{magnitude:.3g}"), round(pattern, 2)]


def _checksum(value: object) -> str:
    return f"{zlib.crc32(repr(value).encode()):x}"
