"""Lightning is published under two names, whose classes do not mix. The one that the script has imported takes precedence."""

import importlib
import importlib.util
import sys
from collections.abc import Callable
from typing import Any

_NAMES = ("lightning.pytorch", "pytorch_lightning")
_INSTALLED = _NAMES[0] if importlib.util.find_spec("lightning") else _NAMES[1]
lightning: Any = importlib.import_module(next((name for name in _NAMES if name in sys.modules), _INSTALLED))


def imported(name: str) -> Any:
    """Returns one of Lightning's modules."""
    return importlib.import_module(f"{lightning.__name__}.{name}")


def has_own_hook(value: Any, is_hook: Callable[[str], bool]) -> bool:
    """Whether a module, a data module or a callback has a hook that is not Lightning's own."""
    classes = [kind for kind in type(value).__mro__ if not kind.__module__.startswith((*_NAMES, "lightning", "torch."))]
    return any(is_hook(name) and callable(item) for owner in (value, *classes) for name, item in vars(owner).items())
