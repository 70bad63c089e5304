"""The options of the decorators, and what the node is told about a function or a class."""

import hashlib
import math
import os
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TypedDict

from .._errors import InvalidParametersError
from . import pickling
from .frames import Header
from .link import Code

_UNITS = {"": 1, "k": 2**10, "m": 2**20, "g": 2**30, "t": 2**40}
MAX_DEADLINE_S = 24 * 86_400


class Options(TypedDict, total=False):
    """The options of `gradmesh.function` and `gradmesh.actor`."""

    name: str
    gpus: int
    where: Mapping[str, str]
    memory: int | str
    requirements: Sequence[str] | str | os.PathLike[str]
    idempotent: bool
    retries: int
    deadline: float
    idle: float


@dataclass(frozen=True)
class Definition:
    """`identity` tells a program's definitions apart, and stays the same when a notebook's cell runs again."""

    title: str
    identity: str
    description: Header
    call_options: Header

    def options(self, default_deadline_s: float) -> Header:
        return {"deadline": milliseconds(default_deadline_s), **self.call_options}

    def pickle(self, target: object) -> bytes:
        """The code runs in this process's working folder on every node that has one of that path."""
        folder = None
        with suppress(FileNotFoundError):
            folder = os.getcwd()
        return pickling.dump_code((target, folder), f"the code of {self.title}")

    def current_code(self, target: object) -> Code:
        """Pickles the code with the present values of the globals that it uses."""
        content = self.pickle(target)
        return Code(self.identity, hashlib.sha256(content).hexdigest()[:32], self.title, self.description["fingerprint"], lambda: content)


def define(target: object, options: Options, **facts: object) -> Definition:
    """Raises InvalidParametersError for an invalid option."""
    title = getattr(target, "__name__", type(target).__name__)
    known = Options.__annotations__.keys() - (() if isinstance(target, type) else {"idle"})
    if unknown := options.keys() - known:
        raise InvalidParametersError(f"{title} has the unknown option {min(unknown)}; the options are {', '.join(sorted(known))}")
    for name in ("gpus", "retries"):
        if type(count := options.get(name, 0)) is not int or count < 0:
            raise InvalidParametersError(f"the option {name} of {title} must be a whole number from 0 on, not {count!r}")
    if not isinstance(where := options.get("where", {}), Mapping):
        raise InvalidParametersError(f'the option where of {title} must be a dict of labels, such as {{"gpu": "h200"}}, not {where!r}')
    description = {
        "name": options.get("name", _actor_name(title)),
        "python": f"{sys.version_info.major}.{sys.version_info.minor}",
        "isClass": False,
        "hasState": False,
        "methods": ["call"],
        "fingerprint": "",
        "gpus": options.get("gpus", 0),
        "where": {str(label): str(value) for label, value in where.items()},
        "requirements": _requirement_lines(options.get("requirements", ())),
        **given(memory=_bytes(options.get("memory")), idle=milliseconds(options.get("idle"))),
        **facts,
    }
    identity = f"{getattr(target, '__qualname__', title)} {getattr(target, '__module__', '')}"
    return Definition(
        title, identity, description, call_options(options.get("idempotent"), options.get("retries"), options.get("deadline"))
    )


def call_options(idempotent: bool | None, retries: int | None, deadline: float | None) -> Header:
    return given(idempotent=None if idempotent is None else bool(idempotent), retries=retries, deadline=milliseconds(deadline))


def given(**values: object) -> Header:
    return {name: value for name, value in values.items() if value is not None}


def milliseconds(seconds: float | None) -> int | None:
    if seconds is None:
        return None
    if not (isinstance(seconds, int | float) and 0 < seconds <= MAX_DEADLINE_S):
        raise InvalidParametersError(f"a time must be a positive number of seconds, up to 24 days, not {seconds!r}")
    return math.ceil(1000 * seconds)


def _actor_name(title: str) -> str:
    """`ReplayBuffer` and `replay_buffer` become `replay-buffer`."""
    words = re.findall(r"[A-Z]+(?![a-z])\d*|[A-Z]?[a-z0-9]+", title)
    name = "-".join(words).lower()
    if not title.isascii():
        name = f"{name}-{hashlib.sha256(title.encode()).hexdigest()[:8]}"
    return (name if name[:1].isalpha() else f"python-{name.strip('-')}")[:64]


def _bytes(size: int | str | None) -> int | None:
    if size is None:
        return None
    match = re.fullmatch(r"(\d+(?:\.\d+)?) *([kmgt]?)i?b?", str(size).lower())
    if match is None or float(match[1]) == 0:
        raise InvalidParametersError(f'the option memory must be a number of bytes or a size such as "4GB", not {size!r}')
    return math.ceil(float(match[1]) * _UNITS[match[2]])


def _requirement_lines(requirements: Sequence[str] | str | os.PathLike[str]) -> list[str]:
    if not isinstance(requirements, str | os.PathLike):
        return list(requirements)
    try:
        with open(requirements, "rb") as file:
            content = file.read()
    except OSError as error:
        advice = 'name a requirements file, or give a list such as ["pillow"]'
        raise InvalidParametersError(f"the requirements {os.fspath(requirements)!r} cannot be read ({error.strerror}); {advice}") from None
    # PowerShell's `pip freeze > requirements.txt` writes UTF-16.
    text = content.decode("utf-16" if content[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig", errors="replace")
    return [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]
