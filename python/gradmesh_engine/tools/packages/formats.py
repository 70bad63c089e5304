"""Reads the formats of Python's packaging, with the libraries that an interpreter has for them."""

import contextlib
import functools
import glob
import importlib
import os
import re
import sys
from collections.abc import Iterable
from pathlib import Path
from types import ModuleType
from typing import Any


def read(path: Path) -> str:
    """Returns the text of a file, which is empty if there is none."""
    try:
        return path.read_text("utf-8", "replace")
    except OSError:
        return ""


def normalized(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def name_in(requirement: str) -> str:
    """Returns the normalized name with which a requirement begins. It is empty for a path, a URL or an option."""
    match = re.match(r"\s*([A-Za-z0-9][\w.-]*)(?=[\s\[(<>=!~;@]|$)", requirement)
    return normalized(match[1]) if match and not match[1].endswith((".whl", ".zip", ".tar.gz")) else ""


def fields_of(metadata: Path) -> dict[str, list[str]]:
    return parse_fields(read(metadata / "METADATA") or read(metadata / "PKG-INFO"))


def parse_fields(text: str) -> dict[str, list[str]]:
    """Returns the headers of a distribution's metadata by their names in lower case. The module `email` is ten times slower."""
    fields: dict[str, list[str]] = {}
    for name, value in re.findall(r"^([\w-]+): *(.*)", text.replace("\r\n", "\n").partition("\n\n")[0], re.MULTILINE):
        fields.setdefault(name.lower(), []).append(value.strip())
    return fields


def sites_of(fields: dict[str, list[str]]) -> list[str]:
    """Returns the sites to which metadata links. One that hosts the code of many people comes with the owner, as in github.com/numpy."""
    links = " ".join(link for name in ("home-page", "project-url", "download-url") for link in fields.get(name, [])).lower()
    return sorted(set(re.findall(r"https?://(?:www\.)?((?:github\.com|gitlab\.com|codeberg\.org|bitbucket\.org)/[\w.-]+|[\w.-]+)", links)))


@functools.cache
def parse_requirement(text: str) -> Any:
    """Returns a `Requirement` of the library `packaging`, or None if the text is not valid."""
    with contextlib.suppress(ValueError):
        return packaging("requirements").Requirement(text)
    return None


def active_requirements(lines: Iterable[str], extras: Iterable[str] = ()) -> list[Any]:
    """Returns the requirements whose markers hold on this node, for a package that is installed with some extras."""
    environments = [{"extra": extra} for extra in {"", *extras}]
    # Most lines of a large package belong to extras, and parsing takes time.
    parsed = (parse_requirement(line) for line in lines if len(environments) > 1 or not re.search(r"extra *==", line))
    return [found for found in parsed if found and (found.marker is None or any(map(found.marker.evaluate, environments)))]


@functools.cache
def packaging(module: str) -> ModuleType:
    """Returns a module of the library `packaging`. An environment of uv has no pip, but its Python comes with pip's wheel."""
    names = [f"{vendor}packaging.{module}" for vendor in ("", "pip._vendor.", "setuptools._vendor.")]
    for wheels in [], glob.glob(os.path.join(glob.escape(os.path.dirname(os.__file__)), "ensurepip/_bundled/pip-*.whl")):
        sys.path += wheels
        try:
            for name in names:
                with contextlib.suppress(ModuleNotFoundError):
                    return importlib.import_module(name)
        finally:
            del sys.path[len(sys.path) - len(wheels) :]
    raise ValueError(f"this Python has no {names[0]}; run: {sys.executable} -m pip install pip")
