"""Describes this interpreter's packages for other nodes, with what is known about where each came from."""

import re
import sys
from pathlib import Path
from typing import Any

from .distributions import installed_packages, platform, search_path
from .formats import fields_of, name_in, normalized, read
from .indexes import configured_indexes
from .sources import find_sources

_OPEN_LICENSE = re.compile(r"OSI Approved|\b(MIT|0?BSD|Apache|[AL]?GPL|MPL|PSF|ISC|HPND|Unlicense|Zlib|CC0)", re.IGNORECASE)
_PUBLIC_SITE = re.compile(r"https?://([\w-]+\.)*(github\.(com|io)|gitlab\.com|codeberg\.org|bitbucket\.org|readthedocs\.io|pypi\.org)\b")
_PUBLIC_CHANNEL = re.compile(
    r"(https://conda\.anaconda\.org/)?(conda-forge|bioconda|pytorch|nvidia)/|https://repo\.anaconda\.com/|defaults"
)


def describe_interpreter() -> dict[str, Any]:
    installed = installed_packages()
    fields = {package["name"]: fields_of(Path(package["metadata"])) for package in installed}
    public = public_names(fields, {package["name"] for package in installed if "source" in package})
    for package in installed:
        package["origin"] = "direct" if "source" in package else "public" if package["name"] in public else "index"
    sources = find_sources(installed, search_path()[1])
    return {"platform": platform(), "installed": installed, "sources": sources, "indexes": configured_indexes().identities()}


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
    def text_of(*names: str) -> str:
        return " ".join(value for name in names for value in fields.get(name, []))

    has_license = _OPEN_LICENSE.search(text_of("license", "license-expression", "classifier"))
    return bool(has_license and _PUBLIC_SITE.search(text_of("home-page", "project-url", "download-url")))


def _of_private_channels() -> set[str]:
    lines = re.findall(r"^\+(.*)::(.+)-[^-]+-[^-]+$", read(Path(sys.prefix, "conda-meta/history")), re.MULTILINE)
    return {normalized(name) for channel, name in lines if not _PUBLIC_CHANNEL.match(channel)}
