"""Notices when a checkpoint replaces a variable that its script now begins with another value, as `lr` after `lr = args.lr`.

Nothing shows what training would have made of the new value, so the job stops before its first step. A start can also differ because the
script has loaded its own results or measured something. It therefore counts only if the user has changed anything since the stored run.
"""

import contextlib
import math
import os
import time
import zlib
from collections.abc import Mapping
from typing import Any

from ...differences import differences
from ...files.audit import own_work
from ...files.writes import files_read
from ...node.settings import Settings
from ...user_code import user_source_lines
from ..variables.carried import Entry
from ..variables.clocks import is_time_of_process
from ..variables.places import Path, name_of
from .setting_places import plain_value, text_of

_INPUTS = "inputs of the script"
# A manifest has the outermost values, and none with a long text.
_MAX_VALUES, _MAX_CHARACTERS = 500, 200
_CONFIGURATIONS = (".yaml", ".yml", ".toml", ".json", ".ini", ".cfg", ".conf", ".gin", ".txt", ".env")
_MAX_CONFIGURATIONS, _MAX_CONFIGURATION_BYTES = 50, 2**16
# Another machine may round a computed value differently.
_TOLERANCE = 1e-5
_MAX_SECONDS_AHEAD = 86_400
# The values of all stages that this process has entered, because a resumed script also restores the variables of the earlier ones.
_record: dict[str, str] = {}


class StartingValues:
    """The numbers in a script's variables when it enters its loop over epochs."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._recorded = {} if settings.resumed is None else settings.resumed.get("hyperparameters") or {}
        self._job = None if settings.resumed is None else settings.resumed["job"]
        self._texts: dict[Path, str] = {}

    def begin(self, values: Mapping[Path, Any]) -> None:
        texts = ((path, _text_of_numbers(value)) for path, value in values.items())
        self._texts = dict([(path, text) for path, text in texts if text is not None][:_MAX_VALUES])
        _record.update({self._label_of(path): text for path, text in self._texts.items()})
        if self._texts and _INPUTS not in _record:
            _record[_INPUTS] = _digest_of_inputs(self._settings.script_args)

    def record(self) -> dict[str, str]:
        """Returns what a checkpoint's manifest has beside the hyperparameters."""
        return dict(_record)

    def after_load(self, entries: Mapping[Path, Entry], mark: str | None) -> None:
        """Gets the variables of a state, and the job that has last compared that state with its script."""
        if (mark is not None and mark == self._job) or self._recorded.get(_INPUTS) == _record.get(_INPUTS):
            return
        for path, (_, saved) in entries.items():
            old, new, reached = self._recorded.get(self._label_of(path)), self._texts.get(path), _text_of_numbers(saved)
            if old is None or new is None or reached is None or _are_close(new, old) or _are_close(new, reached):
                continue
            name = name_of(path)
            differences.stop_now(
                f"the script now begins with {name} = {new} instead of {old}, but training has changed that variable, and the checkpoint "
                f"would replace it with {reached}; change it back or start a new run, or assign the new value inside the loop over epochs"
            )

    def _label_of(self, path: Path) -> str:
        return f"{name_of(path)} in {path[0]} at stage {self._settings.stage}"


def _text_of_numbers(value: Any) -> str | None:
    """Returns None for what is no setting. A string is usually the name or the folder of one run."""
    plain = None if isinstance(value, str) or getattr(value, "is_meta", False) else plain_value(value)
    if plain is None or _is_time(plain):
        return None
    with contextlib.suppress(OverflowError):
        text = text_of(plain)
        # An empty list is about to collect results.
        return text if text != "()" and len(text) <= _MAX_CHARACTERS else None
    return None


def _is_time(value: Any) -> bool:
    """Whether a value is a clock's reading, or a deadline."""
    if not isinstance(value, float) or value.is_integer():
        return False
    return is_time_of_process(value) or any(0 <= value - clock() <= _MAX_SECONDS_AHEAD for clock in (time.time, time.monotonic))


def _are_close(first: str, second: str) -> bool:
    with contextlib.suppress(ValueError):
        return first == second or (not first.isdigit() and math.isclose(float(first), float(second), rel_tol=_TOLERANCE))
    return False


def _digest_of_inputs(arguments: list[str]) -> str:
    """Covers what a user types: the arguments, the code, the variables that it names, and the configuration files that it has read."""
    with own_work():
        source = "".join(user_source_lines())
        named = sorted((name, value) for name, value in os.environ.items() if f'"{name}"' in source or f"'{name}'" in source)
        digest = zlib.crc32(ascii((arguments, source, named)).encode())
        paths = sorted((path.count("/"), path) for path in files_read() if path.endswith(_CONFIGURATIONS))
        for _, path in paths[:_MAX_CONFIGURATIONS]:
            if os.path.isfile(path):
                with contextlib.suppress(OSError), open(path, "rb") as file:
                    digest = zlib.crc32(file.read(_MAX_CONFIGURATION_BYTES), digest)
    # Sixteen bits cannot confirm the guess of a secret.
    return f"{digest & 0xFFFF:04x}"
