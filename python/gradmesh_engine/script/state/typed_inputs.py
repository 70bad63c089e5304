"""What a user types for a script: its arguments, its code, the variables that this names, and the configuration files that it has read."""

import contextlib
import os
import re
import zlib

from ...files.audit import own_work
from ...files.writes import files_read
from ...user_code import user_source_lines

_CONFIGURATIONS = (".yaml", ".yml", ".toml", ".json", ".ini", ".cfg", ".conf", ".gin", ".txt", ".env")
_MAX_CONFIGURATIONS, _MAX_CONFIGURATION_BYTES = 50, 2**16
_WORD = re.compile(r"[^\W_]+")


def digest_of_inputs(arguments: list[str]) -> str:
    return short_digest(_text_of_inputs(arguments))


def is_typed(value: str, arguments: list[str]) -> bool:
    """Tells a setting from the name of one run, which has a time, a number or a folder that the user has not given."""
    if os.getcwd() in value:
        return False
    text, own = _text_of_inputs(arguments).lower(), _WORD.findall(value.lower())
    return set(own) <= set(_WORD.findall(text)) and (value.lower() in text or not any(word.isdigit() for word in own))


def short_digest(text: str) -> str:
    """Sixteen bits cannot confirm the guess of a secret."""
    return f"{zlib.crc32(ascii(text).encode()) & 0xFFFF:04x}"


def _text_of_inputs(arguments: list[str]) -> str:
    with own_work():
        source = "".join(user_source_lines())
        named = sorted(f"{name}={value}" for name, value in os.environ.items() if f'"{name}"' in source or f"'{name}'" in source)
        parts = [*arguments, source, *named]
        paths = sorted((path.count("/"), path) for path in files_read() if path.endswith(_CONFIGURATIONS))
        for _, path in paths[:_MAX_CONFIGURATIONS]:
            if os.path.isfile(path):
                with contextlib.suppress(OSError), open(path, errors="replace") as file:
                    parts.append(file.read(_MAX_CONFIGURATION_BYTES))
    return "\0".join(parts)
