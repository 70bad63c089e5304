"""Takes the packages of another node from this node's package index, and never a stranger's package of the same name.

A public release is sought in all of the node's indexes. Any other release is sought only in those that the other node uses too, and
never on PyPI. The index must also prove that it has the same project: its wheel for the other node's platform has that node's files.
"""

import configparser
import contextlib
import dataclasses
import functools
import glob
import hashlib
import os
import re
import sys
import tempfile
from pathlib import Path
from typing import Any

from .distributions import content_of_wheel, describe_wheel
from .formats import parse_toml, read
from .installer import NO_ANSWER, Installer

PYPI = "https://pypi.org/simple"


def is_pypi(url: str) -> bool:
    return re.match(r"https?://([^/]*@)?((test\.)?pypi\.org|pypi\.python\.org)(/|$)", url) is not None


def without_credentials(url: str) -> str:
    return re.sub(r"://[^/]*@", "://", url).rstrip("/")


def _identity(url: str) -> str:
    return hashlib.sha256(without_credentials(url).encode()).hexdigest()[:16]


@dataclasses.dataclass(frozen=True)
class Indexes:
    """The URLs of some indexes, with the main one first. pip adds the node's `find-links`, to which it sends no names."""

    urls: tuple[str, ...]

    def identities(self) -> list[str]:
        """Returns hashes, because a URL may contain a secret."""
        return list(map(_identity, self.urls))

    def shared_with(self, identities: list[str] | None) -> "Indexes":
        """Returns those that may have another node's private packages. If it has extra indexes, its main one is taken for public."""
        theirs = self.identities() if identities is None else identities
        return Indexes(tuple(url for url in self.urls if not is_pypi(url) and _identity(url) in (theirs[1:] or theirs)))

    def options(self) -> list[str]:
        """Returns the lines of a requirements file."""
        return [f"--index-url {self.urls[0]}", *(f"--extra-index-url {url}" for url in self.urls[1:])] if self.urls else ["--no-index"]


def configured_indexes() -> Indexes:
    """Returns the indexes in pip's settings, or else in uv's."""
    settings = _pip_settings()
    if settings.get("no-index", "").lower() in ("1", "true", "yes", "on"):
        return Indexes(())
    if "index-url" not in settings and "extra-index-url" not in settings:
        settings = _uv_settings()
    return Indexes((settings.get("index-url") or PYPI, *settings.get("extra-index-url", "").split()))


def _user_config(name: str) -> str:
    return os.path.join(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), name)


def _pip_settings() -> dict[str, str]:
    """Follows pip's order of precedence. `pip config` would take half a second, and needs pip."""
    chosen = os.environ.get("PIP_CONFIG_FILE", "")
    system = [
        *(os.path.join(folder, "pip/pip.conf") for folder in os.environ.get("XDG_CONFIG_DIRS", "/etc/xdg").split(":")),
        "/etc/pip.conf",
    ]
    user = [] if os.path.exists(chosen) else [os.path.expanduser("~/.pip/pip.conf"), _user_config("pip/pip.conf")]
    parser = configparser.RawConfigParser(strict=False)
    # pip itself reports a damaged file.
    with contextlib.suppress(configparser.Error):
        parser.read([] if chosen == os.devnull else [*system, *user, os.path.join(sys.prefix, "pip.conf"), chosen])
    pairs = [pair for section in ("global", "install") if parser.has_section(section) for pair in parser.items(section)]
    pairs += [(name[4:], value) for name, value in os.environ.items() if name.startswith("PIP_")]
    return {name.lower().replace("_", "-"): value for name, value in pairs if value}


def _uv_settings() -> dict[str, str]:
    text = "" if os.environ.get("UV_NO_CONFIG") else read(Path(_user_config("uv/uv.toml"))) or read(Path("/etc/uv/uv.toml"))
    config = parse_toml(text) if text else {}
    listed = [index for index in config.get("index", []) if not index.get("explicit")]
    main = [os.environ.get("UV_DEFAULT_INDEX"), os.environ.get("UV_INDEX_URL"), *(index["url"] for index in listed if index.get("default"))]
    extra = [*os.environ.get("UV_INDEX", "").split(), *os.environ.get("UV_EXTRA_INDEX_URL", "").split(), *config.get("extra-index-url", [])]
    extra += [index["url"] for index in listed if not index.get("default")]
    urls = [re.sub(r"^[\w-]+=", "", url) for url in [next(filter(None, main), config.get("index-url", PYPI)), *extra]]
    return {"index-url": urls[0], "extra-index-url": " ".join(urls[1:])}


def list_indexes() -> list[str]:
    return configured_indexes().identities()


def install_packages(installer: Installer, recipe: dict[str, Any]) -> dict[str, str]:
    """Installs each package from its `wheel`, or else from an index. Returns the causes of those that failed, by their names."""
    packages = {package["name"]: package for package in recipe["packages"]}
    failed = dict.fromkeys((name for name in packages if "wheel" not in packages[name]), "no node can send it")
    failed |= installer.install_wheels({name: package["wheel"] for name, package in packages.items() if "wheel" in package})
    if recipe["usesIndex"]:
        sought = [packages[name] for name in failed if may_be_on_an_index(packages[name])]
        causes = install_from_indexes(installer, sought, recipe["python"], recipe.get("indexes"))
        for name in (package["name"] for package in sought):
            cause = failed.pop(name)
            if name in causes:
                failed[name] = f"{cause}, and {causes[name]}"
    for path in glob.glob(os.path.join(glob.escape(installer.site), "*.dist-info", "direct_url.json")):
        # The installer has named the wheel that a node has packed, and not the package's own origin.
        os.remove(path)
    for path in glob.glob(os.path.join(glob.escape(installer.site), "*.dist-info", "origin.json")):
        os.replace(path, os.path.join(os.path.dirname(path), "direct_url.json"))
    return failed


def may_be_on_an_index(package: dict[str, Any]) -> bool:
    """The list of a release up to 0.8.0 has no `origin`."""
    return bool(package.get("origin", "direct" if "source" in package else "index") != "direct")


def install_from_indexes(installer: Installer, packages: list[dict[str, Any]], python: str, theirs: list[str] | None) -> dict[str, str]:
    """Returns the causes of the packages that failed.

    Args:
        python: The other node's Python, such as `cp312`.
        theirs: The identities of its indexes.
    """
    own = configured_indexes()
    failed: dict[str, str] = {}
    for is_public, indexes in (True, own), (False, own.shared_with(theirs)):
        chosen = [package for package in packages if (package.get("origin") == "public") == is_public]
        causes = _check_projects(installer, indexes, chosen, python)
        pins = {package["name"]: _pin(package) for package in chosen if package["name"] not in causes}
        causes |= installer.try_each(functools.partial(_command, installer, indexes, "install", ["--ignore-installed"]), pins)
        if not is_public and not indexes.urls:
            causes = dict.fromkeys(causes, "no index is asked for a name that is not known to be public")
        failed |= causes
    return failed


def _pin(package: dict[str, Any]) -> str:
    return f"{package['name']}=={package['version']}"


def _command(installer: Installer, indexes: Indexes, command: str, flags: list[str], pins: list[str]) -> list[str]:
    exactly = ["--no-deps", "--only-binary", ":all:", "--retries", "1"]
    return [*installer.pip(command), *exactly, *flags, *installer.from_lines([*indexes.options(), *pins])]


def _check_projects(installer: Installer, indexes: Indexes, packages: list[dict[str, Any]], python: str) -> dict[str, str]:
    """Returns why the indexes cannot be trusted with some of the packages. Those of conda were never wheels, and cannot be compared."""
    compared = [package for package in packages if "content" in package and "tag" in package]
    causes: dict[str, str] = {}
    with tempfile.TemporaryDirectory(dir=installer.folder) as folder:
        for tag in sorted({package["tag"] for package in compared}):
            _, abis, systems = tag.split("-")
            flags = ["--dest", folder, "--ignore-requires-python", f"--python-version={python.removeprefix('cp')}"]
            flags += [*(f"--abi={abi}" for abi in abis.split(".")), *(f"--platform={system}" for system in systems.split("."))]
            pins = {package["name"]: _pin(package) for package in compared if package["tag"] == tag}
            causes |= installer.try_each(functools.partial(_command, installer, indexes, "download", flags), pins)
            if NO_ANSWER in causes.values():
                return {package["name"]: NO_ANSWER for package in packages}
        contents = {describe_wheel(path): content_of_wheel(path) for path in Path(folder).glob("*.whl")}
    # PyPI keeps each file of a release, but a mirror may have only those for its own machines.
    may_lack_files = not any(map(is_pypi, indexes.urls))
    failed = {}
    for package in compared:
        content = contents.get((package["name"], package["version"], package["tag"]))
        if content is None and not (package["origin"] == "public" and may_lack_files):
            failed[package["name"]] = "the package index does not have the submitting node's file"
        elif content not in (None, package["content"]):
            failed[package["name"]] = "the package index has other code under that name and version"
    return failed
