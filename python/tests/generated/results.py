"""Compares the files of two runs. It shares no code with `mesh verify`."""

import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy
import torch

# The bound on each number's error, both absolute and relative. A single wrong step changes a weight by about 0.01.
TOLERANCE = 1e-4
# Under bfloat16, a value that has been rounded to 8 bits may be off by a few of its last. The float32 weights that all generated scripts
# have only add up such errors in their small updates, so they still show a wrong step.
HALF_TOLERANCE = {r":model:(first|last)\.(weight|bias)$": 4e-3, "": 3e-2}
# A bound, or those for the values whose names match some patterns. The first match counts.
Tolerance = float | dict[str, float]


def first_difference(expected: Path, actual: Path, tolerance: Tolerance = TOLERANCE, ignored: str | None = None) -> str | None:
    wanted, found = _values_in(expected, ignored), _values_in(actual, ignored)
    assert wanted, "the stock script has written nothing"
    bounds = tolerance if isinstance(tolerance, dict) else {"": tolerance}
    for name in wanted | found:
        if name not in wanted or name not in found:
            return f"{name} is {'missing' if name in wanted else 'unexpected'}"
        bound = next(bound for pattern, bound in bounds.items() if re.search(pattern, name))
        how = _difference(wanted[name], found[name], bound)
        if how is not None:
            return f"{name} {how}"
    return None


class _Variety(int):
    """The number of distinct random draws, which may be higher than stock's."""


def _values_in(folder: Path, ignored: str | None) -> dict[str, Any]:
    def counts(name: str) -> bool:
        return ignored is None or not re.search(ignored, name)

    files = [str(path.relative_to(folder)) for path in sorted(folder.rglob("*")) if path.is_file()]
    return {name: value for file in filter(counts, files) for name, value in _leaves(file, _read(folder / file)) if counts(name)}


def _read(path: Path) -> Any:
    if path.name == "draws.txt":
        draws = dict(line.split() for line in path.read_text().splitlines())
        return {"samples": dict.fromkeys(draws), "distinct": _Variety(len(set(draws.values())))}
    if path.suffix in (".pt", ".pth", ".ckpt") or path.name == "pytorch_model.bin":
        return torch.load(path, weights_only=False)
    if path.suffix == ".safetensors":
        from safetensors.torch import load_file

        return load_file(path)
    if path.suffix == ".json":
        return json.loads(path.read_text())
    if path.suffix == ".jsonl":
        return [json.loads(line) for line in path.read_text().splitlines()]
    return path.read_bytes()


def _leaves(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, Mapping | list | tuple):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _leaves(f"{name}:{key}", item)
    else:
        yield name, value


def _difference(expected: Any, actual: Any, tolerance: float) -> str | None:
    if isinstance(expected, _Variety):
        return None if actual >= expected else f"is {actual} instead of {expected}"
    if not all(isinstance(value, float | torch.Tensor | numpy.ndarray) for value in (expected, actual)):
        return None if expected == actual else f"is {actual!r:.80} instead of {expected!r:.80}"
    expected, actual = (torch.as_tensor(value).detach().to_dense() for value in (expected, actual))
    if (expected.shape, expected.dtype) != (actual.shape, actual.dtype):
        return f"is {actual.dtype} {list(actual.shape)} instead of {expected.dtype} {list(expected.shape)}"
    bound = tolerance if expected.is_floating_point() else 0
    if torch.allclose(actual.double(), expected.double(), bound, bound):
        return None
    return f"differs by {(actual.double() - expected.double()).abs().max():.2g}"
