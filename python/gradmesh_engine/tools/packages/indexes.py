"""Takes the packages of another node from this node's package index, and never a stranger's package of the same name.

A public release is sought in all of the node's indexes. Any other release is sought only in those that the other node uses too, and
never on PyPI. The index must also prove that it has the same project: its wheel for the other node's platform has that node's files.
Where there is no such wheel for a public release, the index's metadata must link to one of the same sites.
"""

import configparser
import contextlib
import dataclasses
import hashlib
import os
import re
import sys
import tempfile
import tomllib
import zipfile
from pathlib import Path
from typing import Any

from .distributions import content_of_wheel, describe_wheel
from .formats import parse_fields, read, sites_of
from .installer import NO_ANSWER, NOT_FOUND, Installer
from .torch_build import COMPANIONS, fit_companions, needs_of_torch, no_build_of

PYPI = "https://pypi.org/simple"
_NOT_PUBLIC = "no index is asked for a name that is not known to be public"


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

    def shared_with(self, identities: list[str] | None) -> Indexes:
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
    config = tomllib.loads(text) if text else {}
    listed = [index for index in config.get("index", []) if not index.get("explicit")]
    main = [os.environ.get("UV_DEFAULT_INDEX"), os.environ.get("UV_INDEX_URL"), *(index["url"] for index in listed if index.get("default"))]
    extra = [*os.environ.get("UV_INDEX", "").split(), *os.environ.get("UV_EXTRA_INDEX_URL", "").split(), *config.get("extra-index-url", [])]
    extra += [index["url"] for index in listed if not index.get("default")]
    urls = [re.sub(r"^[\w-]+=", "", url) for url in [next(filter(None, main), config.get("index-url", PYPI)), *extra]]
    return {"index-url": urls[0], "extra-index-url": " ".join(urls[1:])}


def list_indexes() -> list[str]:
    return configured_indexes().identities()


class IndexInstaller:
    """Installs the packages of a `Plan` of jobs/python/packages-core.ts. Its methods return why any has failed, by its name."""

    def __init__(self, installer: Installer, plan: dict[str, Any]) -> None:
        self._installer = installer
        self._packages: dict[str, dict[str, Any]] = plan["packages"]
        self._python = plan["platform"]["python"].removeprefix("cp")
        own = configured_indexes()
        self._indexes = {"public": own, "index": own.shared_with(plan.get("indexes"))}
        # The packages whose project the index has been found to have, and those that it has not.
        self._trusted: set[str] = set()
        self._refused: set[str] = set()
        # Those of which it has only other versions for this node.
        self._lacking: set[str] = set()

    def is_trusted(self, name: str) -> bool:
        """Whether `install_exactly` has found that the index has the same project."""
        return name in self._trusted

    def install_exactly(self, names: list[str]) -> dict[str, str]:
        """The cause is empty for a package that no index can have."""
        failed = dict.fromkeys((name for name in names if self._origin_of(name) == "direct"), "")
        for origin, indexes in self._indexes.items():
            chosen = [name for name in names if self._origin_of(name) == origin]
            causes = self._check_projects(indexes, chosen)
            pins = {name: self._pin(name) for name in chosen if name not in causes}
            self._trusted.update(pins)
            self._refused.update(causes)
            causes |= {name: NOT_FOUND for name in pins if name in self._lacking}
            causes |= self._pip(
                indexes, "install", ["--no-deps", "--ignore-installed"], {name: pins[name] for name in pins if name not in causes}
            )
            if origin == "index" and not indexes.urls:
                causes = dict.fromkeys(causes, _NOT_PUBLIC)
            failed |= causes
        return failed

    def install_other_versions(self, limits: dict[str, list[str]]) -> dict[str, str]:
        """Installs a release of each package that suits this node. It is newer than the submitting node's only if no other serves.

        Args:
            limits: The specifiers that other packages have for each one.
        """
        failed: dict[str, str] = {}
        for origin, indexes in self._indexes.items():
            lines = {name: ",".join(filter(None, own)) for name, own in limits.items() if self._origin_of(name) == origin}
            capped = {name: f"{self._pin(name, '<=')},{line}".rstrip(",") for name, line in lines.items()}
            causes = self._pip(indexes, "install", ["--no-deps"], capped)
            if origin == "public":
                causes = self._pip(indexes, "install", ["--no-deps"], {name: name + lines[name] for name in causes})
            failed |= causes
        return failed

    def install_needs(self, needs: dict[str, list[str]]) -> dict[str, str]:
        """Installs further requirements with their dependencies. `needs` has them by the packages that have them."""
        public = {name for name in needs if self._origin_of(name) == "public"}
        lines = {name: "\n".join(own) for name, own in needs.items()}
        failed = self._pip(self._indexes["public"], "install", self._constraints(), {name: lines[name] for name in sorted(public)})
        causes = self._pip(self._indexes["index"], "install", ["--no-deps"], {name: lines[name] for name in sorted(lines.keys() - public)})
        return failed | (causes if self._indexes["index"].urls else dict.fromkeys(causes, _NOT_PUBLIC))

    def install_companions(self, names: list[str]) -> dict[str, str]:
        causes = self._pip(self._indexes["public"], "install", self._constraints(), {name: name for name in names})
        failed = {name: no_build_of(name) for name in causes}
        return failed | (fit_companions(self._installer, self._indexes["public"].options()) if len(failed) < len(names) else {})

    def _constraints(self) -> list[str]:
        """Returns the flags that keep pip from replacing PyTorch, or a package that has another origin than the index."""
        versions = self._installer.versions()
        others = [name for name in self._packages if self._origin_of(name) != "public" or name in self._refused]
        lines = [f"{name}==={versions.get(name, 'unavailable')}" for name in {*others, "torch"}.difference(COMPANIONS)]
        lines += [name + specifiers for name, specifiers in needs_of_torch().items() if specifiers]
        path = Path(self._installer.folder, "constraints.txt")
        path.write_text("\n".join(lines))
        return ["--no-warn-conflicts", "-c", str(path)]

    def _origin_of(self, name: str) -> str:
        return str(self._packages[name]["origin"])

    def _pin(self, name: str, operator: str = "==") -> str:
        version = self._packages[name]["version"]
        return f"{name}{operator}{version if operator == '==' else version.partition('+')[0]}"

    def _pip(self, indexes: Indexes, command: str, flags: list[str], lines: dict[str, str]) -> dict[str, str]:
        def command_for(chosen: list[str]) -> list[str]:
            file = self._installer.from_lines([*indexes.options(), *chosen])
            return [*self._installer.pip(command), "--only-binary", ":all:", "--retries", "1", *flags, *file]

        return self._installer.try_each(command_for, lines)

    def _check_projects(self, indexes: Indexes, names: list[str]) -> dict[str, str]:
        """Returns why the indexes cannot be trusted with some packages. Those of conda were never wheels, so their files differ."""
        compared = [package for package in map(self._packages.__getitem__, names) if "content" in package and "tag" in package]
        with tempfile.TemporaryDirectory(dir=self._installer.folder) as folder:
            for tag in sorted({package["tag"] for package in compared}):
                _, abis, systems = tag.split("-")
                flags = ["--no-deps", "--dest", folder, "--ignore-requires-python", f"--python-version={self._python}"]
                flags += [*(f"--abi={abi}" for abi in abis.split(".")), *(f"--platform={system}" for system in systems.split("."))]
                pins = {package["name"]: self._pin(package["name"]) for package in compared if package["tag"] == tag}
                if NO_ANSWER in self._pip(indexes, "download", flags, pins).values():
                    return dict.fromkeys(names, NO_ANSWER)
            contents = {describe_wheel(path)[:2]: (describe_wheel(path)[2], content_of_wheel(path)) for path in Path(folder).glob("*.whl")}
        # PyPI keeps each file of a release, but a mirror may have only those for its own machines.
        may_lack_files = not any(map(is_pypi, indexes.urls))
        failed = {}
        unproven = set(names)
        for package in compared:
            tag, content = contents.get((package["name"], package["version"]), (None, None))
            if content == package["content"]:
                unproven.remove(package["name"])
            elif tag == package["tag"]:
                failed[package["name"]] = "the package index has other code under that name and version"
            elif not (package["origin"] == "public" and may_lack_files):
                failed[package["name"]] = "the package index does not have the submitting node's file"
        return failed | self._check_sites(indexes, sorted(name for name in unproven - failed.keys() if self._packages[name].get("sites")))

    def _check_sites(self, indexes: Indexes, names: list[str]) -> dict[str, str]:
        with tempfile.TemporaryDirectory(dir=self._installer.folder) as folder:
            flags = ["--no-deps", "--dest", folder]
            failed = self._pip(indexes, "download", flags, {name: self._pin(name, "<=") for name in names})
            if NO_ANSWER not in failed.values():
                failed = self._pip(indexes, "download", flags, {name: name for name in failed})
            for path in Path(folder).glob("*.whl"):
                name, version, _ = describe_wheel(path)
                if version.partition("+")[0] != self._packages[name]["version"].partition("+")[0]:
                    self._lacking.add(name)
                with zipfile.ZipFile(path) as wheel:
                    entry = next(entry for entry in wheel.namelist() if re.fullmatch(r"[^/]+\.dist-info/METADATA", entry))
                    sites = sites_of(parse_fields(wheel.read(entry).decode(errors="replace")))
                if set(sites).isdisjoint(self._packages[name]["sites"]):
                    failed[name] = "the package index has another project under that name"
        return failed
