"""Describes this interpreter's packages for other nodes, with what is known about where each came from."""

import re
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Any

from .distributions import installed_packages, platform, record_of, search_path
from .formats import fields_of, name_in, normalized, read, sites_of
from .indexes import configured_indexes
from .libraries import is_library, links_torch, own_glibc
from .sources import find_sources
from .torch_build import is_accelerator_library, needs_of_torch

_OPEN_LICENSE = re.compile(r"OSI Approved|\b(MIT|0?BSD|Apache|[AL]?GPL|MPL|PSF|ISC|HPND|Unlicense|Zlib|CC0)", re.IGNORECASE)
_PUBLIC_SITE = re.compile(r".+/.+|pypi\.org|.+\.(github|readthedocs)\.io")
_PUBLIC_CHANNEL = re.compile(
    r"(https://conda\.anaconda\.org/)?(conda-forge|bioconda|pytorch|nvidia)/|https://repo\.anaconda\.com/|defaults"
)


def describe_interpreter() -> dict[str, Any]:
    installed = installed_packages()
    fields = {package["name"]: fields_of(Path(package["metadata"])) for package in installed}
    public = public_names(fields, {package["name"] for package in installed if "source" in package})
    for package in installed:
        package["origin"] = "direct" if "source" in package else "public" if package["name"] in public else "index"
        package |= _contents_of(Path(package["metadata"])) | _needs_of(fields[package["name"]], fields.keys())
        if package["name"] in needs_of_torch() and is_accelerator_library(package["name"]):
            package["isOfTorch"] = True
    sources = find_sources(installed, search_path()[1])
    return {"platform": platform(), "installed": installed, "sources": sources, "indexes": configured_indexes().identities()}


def describe_receiver() -> dict[str, Any]:
    """Returns what a node must know of itself to match another."""
    return {"platform": platform(), "installed": installed_packages(), "needsOfTorch": needs_of_torch(), "glibc": own_glibc()}


def _contents_of(metadata: Path) -> dict[str, Any]:
    """Returns how a distribution is used, and its size. An editable one has only a finder for its files."""
    rows = record_of(metadata)
    paths = [row[0] for row in rows if not row[0].startswith(("../", "/", f"{metadata.name}/"))]
    tops = {path.partition("/" if "/" in path else ".")[0] for path in paths if "/" in path or path.endswith((".py", ".so"))}
    found: dict[str, Any] = {
        "modules": sorted(filter(str.isidentifier, tops if rows else read(metadata / "top_level.txt").split())),
        "commands": sorted({match[1] for row in rows if (match := re.fullmatch(r"(?:\.\./)+bin/(\w[\w.+-]{0,127})", row[0]))}),
        "bytes": sum(int(row[2]) for row in rows if row[2].isdigit()),
    }
    if entry_points := read(metadata / "entry_points.txt"):
        found["entryPoints"] = entry_points
    if any(path.endswith(".pth") and "/" not in path for path in paths):
        found["runsAtStart"] = True
    if "torch" not in tops and links_torch(metadata.parent / path for path in paths if is_library(path)):
        found["extendsTorch"] = True
    return found


def _needs_of(fields: dict[str, list[str]], installed: Collection[str]) -> dict[str, Any]:
    """An extra whose package is not installed cannot be in use."""
    requires = [line for line in fields.get("requires-dist", []) if "extra" not in line.partition(";")[2] or name_in(line) in installed]
    return {"requires": requires, "requiresPython": fields.get("requires-python", [""])[0], "sites": sites_of(fields)}


def public_names(fields: dict[str, dict[str, list[str]]], direct: set[str]) -> set[str]:
    """Returns the names of the published releases, and of all that those depend on.

    An installer does not record a package's index, and asking PyPI would give a private name away. A release therefore counts as
    published if its metadata has an open-source license and a link to a public site. indexes.py checks that against the index's files.
    """
    private = direct | _of_private_channels()
    private |= {name for name, own in fields.items() if any(value.startswith("Private ::") for value in own.get("classifier", []))}
    pending = [name for name, own in fields.items() if name not in private and _looks_published(own)]
    public: set[str] = set()
    while pending:
        name = pending.pop()
        if name in fields and name not in public and name not in private:
            public.add(name)
            pending += map(name_in, fields[name].get("requires-dist", []))
    return public


def _looks_published(fields: dict[str, list[str]]) -> bool:
    licenses = " ".join(value for name in ("license", "license-expression", "classifier") for value in fields.get(name, []))
    return bool(_OPEN_LICENSE.search(licenses)) and any(map(_PUBLIC_SITE.fullmatch, sites_of(fields)))


def _of_private_channels() -> set[str]:
    lines = re.findall(r"^\+(.*)::(.+)-[^-]+-[^-]+$", read(Path(sys.prefix, "conda-meta/history")), re.MULTILINE)
    return {normalized(name) for channel, name in lines if not _PUBLIC_CHANNEL.match(channel)}
