"""Finds, saves and restores the random number generators that samplers and datasets draw from."""

import contextlib
import functools
import hashlib
import random
import sys
import types
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from ..introspection import Walk

# The states of the global generators and of an object's own ones, by name.
States = dict[str, Any]
# A longer container holds data, and not the parts of a dataset.
MAX_PARTS = 64


def is_generator(value: object) -> bool:
    numpy = sys.modules.get("numpy")
    if numpy is not None and isinstance(value, numpy.random.Generator | numpy.random.RandomState):
        return True
    return isinstance(value, torch.Generator | random.Random) and not isinstance(value, random.SystemRandom)


def generators_in(owner: object, depth: int) -> dict[str, Any]:
    """Returns the generators that can be reached from an object through at most `depth` attributes or items, by their paths."""
    found: dict[str, Any] = {}
    walk = Walk(depth, skipped=[torch.default_generator])
    walk.add("", owner, distance=0)
    for path, value in walk:
        if value is not owner and is_generator(value):
            found[path] = value
        else:
            for name, part in _parts_of(value).items():
                walk.add(f"{path}.{name}", part)
    return found


def _parts_of(value: Any) -> Mapping[Any, Any]:
    # A subclass may be a sampler, whose iterator draws numbers or never ends.
    if type(value) in (list, tuple, dict, OrderedDict):
        if len(value) > MAX_PARTS:
            return {}
        return value if isinstance(value, dict) else dict(enumerate(value))
    if isinstance(value, types.MethodType):
        return {"self": value.__self__}
    if isinstance(value, types.ModuleType | type | torch.Tensor) or type(value).__dictoffset__ == 0:
        return {}
    kind: type = type(value)
    return {**{name: getattr(kind, name) for name in _generator_names_of(kind)}, **vars(value)}


@functools.cache
def _generator_names_of(kind: type) -> list[str]:
    """All instances of a class may share a generator, as the transforms of MONAI do."""
    return [name for base in kind.__mro__ for name, part in vars(base).items() if is_generator(part)]


def state_of(generator: Any) -> Any:
    """Returns the state in types that a checkpoint can hold."""
    if isinstance(generator, torch.Generator):
        return generator.get_state()
    if hasattr(generator, "getstate"):
        return generator.getstate()
    if hasattr(generator, "get_state"):
        algorithm, key, *rest = generator.get_state()
        return (algorithm, key.tolist(), *rest)
    return _convert(generator.bit_generator.state, to_text=True)


def _convert(state: Any, to_text: bool) -> Any:
    """NumPy has integers of 128 bits, which Node.js would round when it rewrites a checkpoint."""
    if isinstance(state, dict):
        return {name: value if name == "bit_generator" else _convert(value, to_text) for name, value in state.items()}
    if isinstance(state, int | str):
        return str(state) if to_text else int(state)
    return [_convert(int(value), to_text) for value in state]


def set_state(generator: Any, state: Any) -> None:
    if hasattr(generator, "setstate"):
        generator.setstate(state)
    elif hasattr(generator, "set_state"):
        generator.set_state(state)
    else:
        generator.bit_generator.state = _convert(state, to_text=False)


def _with_globals(generators: Mapping[str, Any]) -> dict[str, Any]:
    found: dict[str, Any] = {"torch": torch.default_generator, "python": random}
    if "numpy" in sys.modules:
        found["numpy"] = sys.modules["numpy"].random
    return {**found, **generators}


def states_of(generators: Mapping[str, Any]) -> States:
    """Returns the states of these generators and of the global ones."""
    return {name: state_of(generator) for name, generator in _with_globals(generators).items()}


def set_states(generators: Mapping[str, Any], states: States) -> None:
    for name, generator in _with_globals(generators).items():
        if name in states:
            set_state(generator, states[name])


@contextlib.contextmanager
def preserving(generators: Mapping[str, Any]) -> Iterator[None]:
    """Restores these generators and the global ones afterwards."""
    states = states_of(generators)
    try:
        yield
    finally:
        set_states(generators, states)


def reseed(generators: Mapping[str, Any], *key: object) -> list[tuple[Any, Any]]:
    """Seeds generators from a key, and returns each with its earlier state."""
    states = [(generator, state_of(generator)) for generator in generators.values()]
    # Equal generators stay equal, as those for an image and its mask must.
    distinct: list[Any] = []
    for generator, state in states:
        plain = state.tolist() if isinstance(state, torch.Tensor) else state
        distinct.append(plain)
        seed = int.from_bytes(hashlib.blake2b(repr((key, distinct.index(plain))).encode(), digest_size=4).digest(), "little")
        if isinstance(generator, torch.Generator):
            generator.manual_seed(seed)
        elif hasattr(generator, "seed"):
            generator.seed(seed)
        else:
            generator.bit_generator.state = type(generator.bit_generator)(seed).state
    return states


@contextlib.contextmanager
def seeded(generators: Mapping[str, Any], *key: object) -> Iterator[None]:
    """Seeds generators from a key, and restores them afterwards."""
    states = reseed(generators, *key)
    try:
        yield
    finally:
        for generator, state in states:
            set_state(generator, state)
