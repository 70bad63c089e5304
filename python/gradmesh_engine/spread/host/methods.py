"""Finds the methods of modules that a script calls directly, such as `model.forward(x)` and `model.encode(x)`.

No call of a module shows them. A method is intercepted once it has called two modules, which could then be divided as one.
"""

import contextlib
import inspect
import itertools
import sys
import traceback
import types
from collections.abc import Iterator

from torch import nn

from ...compat.torch_calls import Interceptor, intercepting_method
from ..copies.snapshot import is_engine_file

_MAX_FRAMES = 12


class Methods:
    def __init__(self, interceptor: Interceptor) -> None:
        self._interceptor = interceptor
        # The class that defines each code that has been a caller, and the modules that the code has called.
        self._owners: dict[types.CodeType, type | None] = {}
        self._called: dict[types.CodeType, set[int]] = {}
        self._patches: dict[tuple[type, str], contextlib.ExitStack] = {}

    def look_for_caller(self, module: nn.Module, is_inside_call: bool) -> None:
        for frame, _ in itertools.islice(traceback.walk_stack(sys._getframe()), _MAX_FRAMES):
            code = frame.f_code
            if code.co_varnames[:1] != ("self",) or code.co_name.startswith("_") or is_engine_file(code.co_filename):
                continue
            # That one has just been refused.
            if is_inside_call and code.co_name == "forward":
                return
            if code not in self._owners:
                self._owners[code] = next((kind for kind in _classes_below(nn.Module) if _defines(kind, code)), None)
            if (owner := self._owners[code]) is not None and owner is not nn.DataParallel:
                self._called.setdefault(code, set()).add(id(module))
                if len(self._called[code]) > 1 and (owner, code.co_name) not in self._patches:
                    self._patches[owner, code.co_name] = patch = contextlib.ExitStack()
                    patch.enter_context(intercepting_method(owner, code.co_name, self._interceptor))
                return

    def give_up(self, kind: type, name: str) -> None:
        for base in kind.__mro__:
            self._patches.get((base, name), contextlib.ExitStack()).close()

    def close(self) -> None:
        for patch in self._patches.values():
            patch.close()


def _classes_below(kind: type) -> Iterator[type]:
    subclass: type
    for subclass in type.__subclasses__(kind):
        yield subclass
        yield from _classes_below(subclass)


def _defines(kind: type, code: types.CodeType) -> bool:
    method = vars(kind).get(code.co_name)
    is_plain = isinstance(method, types.FunctionType) and not inspect.isgeneratorfunction(method)
    return is_plain and getattr(inspect.unwrap(method), "__code__", None) is code  # type: ignore[arg-type]
