"""Keeps the durable state of an actor in the form in which the node stores it: each field as CBOR."""

import io
import pickle
import sys
import types
from typing import Any

from .._errors import InvalidParametersError, TooLargeError
from . import sources

# actors/state/state-tracker.ts has the same limit.
_MAX_BYTES = 32 * 2**20
_MAX_SAFE_INTEGER = 2**53 - 1
# A field that CBOR would not give back as it was, such as one with a tuple or an array, is stored as {"$pickle": bytes}.
_PICKLE = "$pickle"


class State:
    """The committed state of an instance. A field that is not stored has the value of the class attribute."""

    def __init__(self, cls: Any, stored: dict[str, bytes]) -> None:
        self._title = cls.__name__
        self._stored = stored
        self._fields = {**self._encode(cls.state), **stored}

    def load(self) -> dict[str, Any]:
        return {name: _decode(content) for name, content in self._fields.items()}

    def commit(self, state: object) -> tuple[list[str], dict[str, bytes]] | None:
        """Returns the names of the fields and the contents of those that have changed, or None if nothing has."""
        fields = self._encode(state)
        if list(fields.items()) == list(self._stored.items()):
            return None
        changed = {name: content for name, content in fields.items() if self._stored.get(name) != content}
        self._stored = self._fields = fields
        return list(fields), changed

    def roll_back(self, instance: Any) -> None:
        """Keeps the dict and its outer containers, because other attributes may refer to them."""
        state = vars(instance).get("state")
        if type(state) is not dict:
            state = instance.state = {}
        before = dict(state)
        state.clear()
        for name, value in self.load().items():
            kept: Any = before.get(name)
            if type(kept) is type(value) and type(value) in (list, dict, set):
                kept.clear()
                refill = kept.extend if type(value) is list else kept.update
                refill(value)
                value = kept
            state[name] = value

    def _encode(self, state: object) -> dict[str, bytes]:
        import cbor2

        if not isinstance(state, dict) or not all(type(name) is str for name in state):
            raise InvalidParametersError(f"the state of {self._title} must stay a dict whose keys are strings; the call was rolled back")
        fields = {}
        for name, value in state.items():
            try:
                fields[name] = cbor2.dumps(value if _is_plain(value, 0) else {_PICKLE: _pickle(value)})
            except Exception as error:
                advice = "keep plain data there, and other objects in other attributes"
                raise InvalidParametersError(f"state[{name!r}] of {self._title} cannot be stored ({error}); {advice}") from None
        if (size := sum(len(name) + 1 + len(content) for name, content in fields.items())) > _MAX_BYTES:
            raise TooLargeError(f"the state of {self._title} has {size} bytes, but may have 32 MiB; keep large data in other attributes")
        return fields


def _is_plain(value: Any, depth: int) -> bool:
    kind = type(value)
    if kind is int:
        return bool(abs(value) <= _MAX_SAFE_INTEGER)
    if kind is str:
        return bool(value.isascii() or value == value.encode(errors="replace").decode())
    if kind is list and depth < 100:
        return all(_is_plain(item, depth + 1) for item in value)
    if kind is dict and depth < 100:
        return _PICKLE not in value and all(type(key) is str and _is_plain(key, 0) and _is_plain(value[key], depth + 1) for key in value)
    return value is None or kind in (bool, float, bytes)


class _Pickler(pickle.Pickler):
    """The state outlasts the code, so it must not depend on that."""

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, type | types.FunctionType):
            module = sys.modules.get(value.__module__)
            if module is None or sources.is_own(module):
                raise TypeError(f"it uses your own {value.__name__}")
        return NotImplemented


def _pickle(value: object) -> bytes:
    file = io.BytesIO()
    _Pickler(file, protocol=5).dump(value)
    return file.getvalue()


def _decode(content: bytes) -> Any:
    import cbor2

    value = cbor2.loads(content)
    return pickle.loads(value[_PICKLE]) if type(value) is dict and _PICKLE in value else value
