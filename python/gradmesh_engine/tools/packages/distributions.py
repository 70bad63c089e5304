"""Describes the installed distributions of this interpreter."""

import base64
import csv
import functools
import glob
import hashlib
import importlib.util
import json
import os
import re
import sys
import sysconfig
import zipfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from .formats import fields_of, normalized, read

CONDA_MARK = "CONDA_BUILD"


def record_of(metadata: Path) -> list[list[str]]:
    """Returns the path, the hash and the size of each file that a distribution has installed, without its bytecode."""
    return [row for row in csv.reader(read(metadata / "RECORD").splitlines()) if len(row) == 3 and "__pycache__/" not in row[0]]


def is_conda(metadata: Path) -> bool:
    return read(metadata / "INSTALLER").strip() == "conda"


def origin_of(metadata: Path) -> dict[str, Any] | None:
    """Returns where a package from a file, a folder or Git came from. Conda builds all of its releases from folders."""
    text = read(metadata / "direct_url.json")
    return None if not text or is_conda(metadata) else dict(json.loads(text))


def content_of(metadata: Path) -> str:
    """Returns a hash of the files that a distribution has put on Python's path. An installer records only the hashes that a wheel has."""
    rows = (row for row in record_of(metadata) if not row[0].startswith(("../", f"{metadata.name}/")))
    paths = ((name, recorded, metadata.parent / name) for name, recorded, _ in rows)
    return _digest([name, recorded or _hash(path.read_bytes())] for name, recorded, path in paths if recorded or path.is_file())


def content_of_wheel(path: Path) -> str:
    """Returns what `content_of` would once the wheel is installed."""
    with zipfile.ZipFile(path) as wheel:
        targets = {name: re.sub(r"^[^/]+\.data/(pure|plat)lib/", "", name) for name in wheel.namelist()}
        elsewhere = re.compile(r"^[^/]+\.(data|dist-info)/|__pycache__/|/$")
        return _digest([target, _hash(wheel.read(name))] for name, target in targets.items() if not elsewhere.search(target))


def _hash(content: bytes) -> str:
    return "sha256=" + base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")


def _digest(rows: Iterable[list[str]]) -> str:
    return hashlib.sha256(json.dumps(sorted(rows)).encode()).hexdigest()[:16]


def describe_wheel(path: Path) -> tuple[str, str, str]:
    """Returns the name, the version and the tag in the name of a wheel's file."""
    name, version, *rest = path.stem.split("-")
    return normalized(name), version, "-".join(".".join(sorted(part.split("."))) for part in rest[-3:])


def describe(metadata: Path) -> dict[str, Any] | None:
    """Returns an `Installed` of jobs/python/packages-core.ts, or None if the path is not the metadata of a distribution."""
    match = re.fullmatch(r"([A-Za-z0-9][\w.-]*?)-(\d[\w.!+]*)(-.*)?\.(dist|egg)-info", metadata.name, re.ASCII)
    if match is None:
        return None
    found: dict[str, Any] = {"name": normalized(match[1]), "version": match[2], "metadata": str(metadata)}
    origin = origin_of(metadata)
    if origin is not None and origin.get("dir_info", {}).get("editable"):
        return {**found, "source": "editable"}
    has_record = (metadata / "RECORD").exists()
    if has_record and not is_conda(metadata):
        found["content"] = content_of(metadata)
    if origin is not None:
        found["source"] = found.get("content", _digest([]))
    tags = re.findall(r"^Tag: (\w+(?:\.\w+)*)-([\w.]+)-([\w.]+)\s*$", read(metadata / "WHEEL"), re.MULTILINE)
    tag = "-".join(".".join(sorted(set(".".join(parts).split(".")))) for parts in zip(*tags, strict=True))
    if "-none-" not in tag and any(re.match(r"torch(?![\w.-])(?!.*extra)", line) for line in fields_of(metadata).get("requires-dist", [])):
        found["extendsTorch"] = True
    if tag and has_record:
        found["tag"] = tag
    if (is_conda(metadata) and not tag.endswith("-any")) or (metadata / CONDA_MARK).exists():
        found["isCondaBuild"] = True
    return found


def describe_all(folders: list[Path]) -> list[dict[str, Any]]:
    return [found for folder in folders for path in sorted(folder.glob("*-info")) if (found := describe(path))]


def is_site(folder: Path) -> bool:
    return folder.name in ("site-packages", "dist-packages")


def search_path() -> tuple[list[Path], list[Path]]:
    """Returns the folders with installed packages, and the folders with sources that .pth files have added."""
    folders = [Path(entry) for entry in dict.fromkeys(sys.path) if os.path.isdir(entry)]
    lines = [(site, line) for site in filter(is_site, folders) for file in site.glob("*.pth") for line in read(file).splitlines()]
    added = {Path(os.path.abspath(site / line.rstrip())) for site, line in lines}
    roots = [folder for folder in folders if folder in added and not any(map(is_site, [folder, *folder.parents]))]
    return [folder for folder in folders if folder not in roots], roots


def platform() -> dict[str, str]:
    """The version of PyTorch does not tell its builds apart, but the file that records it does."""
    spec = importlib.util.find_spec("torch")
    build = read(Path(spec.origin).with_name("version.py")) if spec and spec.origin else ""
    return {
        "python": f"cp{sys.version_info.major}{sys.version_info.minor}",
        "system": re.sub(r"[-.]", "_", sysconfig.get_platform()),
        "torch": hashlib.sha256(build.encode()).hexdigest()[:16],
    }


@functools.cache
def installed_packages() -> list[dict[str, Any]]:
    """Python imports the first distribution of a name."""
    return list({package["name"]: package for package in reversed(describe_all(search_path()[0]))}.values())


def take_inventory(cache: str | None = None) -> dict[str, Any]:
    """Returns an `Inventory` of jobs/python/packages-core.ts, which ends with the distributions in the environments of `cache`."""
    installed = list(installed_packages())
    for marker in glob.glob(os.path.join(glob.escape(cache), "*", "complete")) if cache else []:
        # A pending package may be half installed.
        pending = json.loads(read(Path(marker).with_name("deferred") / "state.json") or "{}").get("pending", [])
        installed += [
            found for found in describe_all(list(Path(marker).parent.glob("lib/*/site-packages"))) if found["name"] not in pending
        ]
    return {"platform": platform(), "installed": installed}
