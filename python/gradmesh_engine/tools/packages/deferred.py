"""Fills an environment with another node's packages, each when it is first needed.

The environment's folder `deferred` has these files:

- `plan.json` is the `Plan` of jobs/python/packages-core.ts, with its packages by their names.
- `state.json` lists the `pending` packages, and those of them that are `certain` to be had. The `unlisted` ones belong to the other
  node's PyTorch, and come only as dependencies of other packages. `failed` has the cause and the time of each one's last attempt, and
  `others` the versions that differ. `wanted` is what an unfinished installation was asked for, so that the node can finish it.
- `wheels` has the plan's `enclosed` wheels, which must outlast their job.
- `lock` is held by the process that installs, and `sockets` is where finder.py finds the workers.
"""

import fcntl
import json
import os
import shutil
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from . import finder
from .distributions import installed_packages
from .folders import join_shared_folders
from .formats import active_requirements, fields_of, name_in, normalized, packaging
from .indexes import IndexInstaller
from .installer import NO_ANSWER, Installer, write_json
from .parent import Parent
from .torch_build import COMPANIONS, needs_of_torch

# A package in use that could not be had is tried again after this long.
RETRY_SECONDS = 120
# Packages are received and installed in portions of about this size, so that the job's log shows the progress.
PORTION_BYTES = 100_000_000
_FINDER = "__gradmesh_deferred"
_NOT_SENT = "no node can send it"


def defer_packages(installer: Installer, plan: dict[str, Any], files: str) -> None:
    """Prepares a new environment, and installs nothing. `files` is the folder of the job's requirements."""
    folder = Path(installer.folder, "deferred")
    (folder / "sockets").mkdir(parents=True)
    for wheel in plan.get("enclosed", {}).values():
        (folder / wheel).parent.mkdir(exist_ok=True)
        shutil.copyfile(Path(files, wheel), folder / wheel)
    packages = {package["name"]: package for package in plan["packages"]}
    write_json(folder / "plan.json", {**plan, "packages": packages, "base": sys.executable})
    pending = plan["pending"]
    catalog = _Catalog(packages)
    certain = catalog.certain(pending, plan["sendable"])
    unlisted = [name for name in pending if packages[name].get("isOfTorch")]
    write_json(folder / "state.json", {"pending": pending, "certain": certain, "unlisted": unlisted, "failed": {}, "wanted": None})
    owners = {module: [name for name in names if name in pending] for module, names in catalog.owners.items()}
    shutil.copy(finder.__file__, os.path.join(installer.site, f"{_FINDER}.py"))
    installer.write("__gradmesh_deferred.pth", f"import {_FINDER}; {_FINDER}.start({ {m: o for m, o in owners.items() if o}!a})\n")
    for name in set(pending).difference(unlisted):
        for command in packages[name].get("commands", []):
            if not os.path.lexists(path := Path(installer.folder, "bin", command)):
                path.write_text(f"#!{installer.python}\nimport {_FINDER}\n{_FINDER}.run_command({name!a})\n")
                path.chmod(0o755)


def _suits_python(package: dict[str, Any]) -> bool:
    try:
        return ".".join(map(str, sys.version_info[:3])) in packaging("specifiers").SpecifierSet(package.get("requiresPython", ""))
    except ValueError:
        # pip ignores such a field too.
        return True


class _Catalog:
    """The submitting node's packages, with their dependencies as they are on this node."""

    def __init__(self, packages: dict[str, dict[str, Any]]) -> None:
        self._packages = packages
        self.owners: dict[str, list[str]] = {}
        for name, package in packages.items():
            for module in [] if package.get("isOfTorch") else package.get("modules", []):
                self.owners.setdefault(module, []).append(name)
        self._own = {package["name"] for package in installed_packages()}

    def closure(self, names: Iterable[str]) -> set[str]:
        """Returns some packages with all that they depend on, and with those that install into the same folders."""
        seen: set[tuple[str, str]] = set()
        pending = [(name, "") for name in names]
        while pending:
            name, extra = item = pending.pop()
            if item in seen or name not in self._packages:
                continue
            seen.add(item)
            # The node's own PyTorch has its own dependencies.
            for requirement in self.needs_of(name, [extra]) if name != "torch" else []:
                pending += [(normalized(requirement.name), extra) for extra in ("", *requirement.extras)]
            pending += [(other, "") for module in self._packages[name].get("modules", []) for other in self.owners.get(module, [])]
        return {name for name, _ in seen}

    def certain(self, pending: list[str], sendable: list[str]) -> list[str]:
        """Returns the pending packages that this node is sure to get, with all that it still lacks of their dependencies."""
        doubtful = {name for name in pending if name not in sendable or not _suits_python(self._packages[name])}
        return [name for name in pending if doubtful.isdisjoint(self.closure([name])) and not self.unlisted_needs([name])]

    def needs_of(self, name: str, extras: Iterable[str] = ()) -> list[Any]:
        return active_requirements(self._packages[name].get("requires", []), extras)

    def unlisted_needs(self, names: Iterable[str]) -> dict[str, list[str]]:
        """Returns the requirements that only this node's Python or system has, by the packages that have them."""
        known = self._packages.keys() | self._own
        needs = {
            name: [str(r) for r in self.needs_of(name) if r.marker and not r.url and normalized(r.name) not in known] for name in names
        }
        return {name: lines for name, lines in needs.items() if lines}


def add(folder: str, request: str) -> dict[str, Any]:
    """Installs the packages of an `Addition` of jobs/python/deferred.ts with their dependencies, and returns an `Outcome`."""
    parent = Parent()
    deferred = Path(folder, "deferred")
    plan = json.loads((deferred / "plan.json").read_text())
    if plan["base"] != sys.executable:
        return {"failed": {}, "others": {}}
    wanted = json.loads(request)
    with open(deferred / "lock", "a") as lock:
        addition = _Addition(Installer(folder, lock.fileno()), plan, parent)
        if wanted is None or addition.missing(wanted):
            fcntl.flock(lock, fcntl.LOCK_EX)
            addition.run(wanted)
        return addition.outcome(wanted["used"] if wanted else [])


class _Addition:
    def __init__(self, installer: Installer, plan: dict[str, Any], parent: Parent) -> None:
        self._installer = installer
        self._plan = plan
        self._packages: dict[str, dict[str, Any]] = plan["packages"]
        self._catalog = _Catalog(self._packages)
        self._parent = parent
        self._path = Path(installer.folder, "deferred/state.json")
        self._state: dict[str, Any] = json.loads(self._path.read_text())
        # Why each package of this installation is still missing.
        self._causes: dict[str, str] = {}
        self._bytes = self._done_bytes = 0

    def missing(self, wanted: dict[str, list[str]]) -> list[str]:
        """Returns the packages that are worth an attempt."""
        used = self._catalog.closure(wanted["used"])

        def is_due(name: str) -> bool:
            failure = self._state["failed"].get(name)
            if failure is None or (failure["isHidden"] and name in used):
                return True
            return bool(time.time() - failure["time"] > (RETRY_SECONDS if name in used else finder.OPTIONAL_RETRY_SECONDS))

        return sorted(filter(is_due, (used | self._catalog.closure(wanted["optional"])).intersection(self._state["pending"])))

    def outcome(self, names: Iterable[str]) -> dict[str, Any]:
        needed = self._catalog.closure(names)
        failed = {name: failure["cause"] for name, failure in self._state["failed"].items() if name in needed}
        others = {name: version for name, version in sorted(self._state.get("others", {}).items()) if name in needed}
        return {"failed": failed, "others": others}

    def run(self, wanted: dict[str, list[str]] | None) -> None:
        """Installs some packages, or else those of an interrupted installation. The caller holds the lock."""
        self._state = json.loads(self._path.read_text())
        unfinished = self._state["wanted"]
        if wanted is None:
            wanted, unfinished = unfinished or {"used": [], "optional": []}, None
        batch = self.missing(wanted)
        if batch:
            self._save(wanted={key: sorted({*names, *(unfinished or wanted)[key]}) for key, names in wanted.items()})
            self._bytes = sum(self._packages[name].get("bytes", 0) for name in batch)
            self._parent.ask({"type": "size", "names": batch, "bytes": self._bytes})
            self._install(batch)
            hidden = self._hide_broken(self._catalog.closure(wanted["optional"]) - self._catalog.closure(wanted["used"]))
            failed = {name: {"cause": cause, "time": time.time(), "isHidden": name in hidden} for name, cause in self._causes.items()}
            # A library that only looks for a package, such as bitsandbytes, then no longer causes its installation.
            certain = self._catalog.certain(self._state["pending"], self._plan["sendable"])
            self._save(failed=self._state["failed"] | failed, certain=certain)
            self._installer.count_bytes()
        if self._state["wanted"] != unfinished:
            self._save(wanted=unfinished)

    def _install(self, batch: list[str]) -> None:
        for name in batch:
            # An interrupted installation may have left a part of it.
            self._installer.uninstall(name)
        for_other_torch = [name for name in batch if name in self._plan["forOtherTorch"]]
        self._causes = {name: _NOT_SENT if _suits_python(self._packages[name]) else "it needs another Python" for name in batch}
        self._causes |= dict.fromkeys(for_other_torch, "it is compiled for another build of PyTorch")
        self._install_wheels(
            {name: str(self._path.parent / path) for name, path in self._plan.get("enclosed", {}).items() if name in batch}
        )
        self._receive(takes_conda=False)
        # A build of conda comes last, because one from an index was made to run anywhere.
        index = IndexInstaller(self._installer, self._plan)
        uses_index = self._plan["usesIndex"] and time.time() - self._state.get("offline", 0) > RETRY_SECONDS
        exact = [name for name in self._causes if name not in for_other_torch]
        refusals = index.install_exactly(exact) if uses_index else {}
        self._settle([name for name in exact if uses_index and name not in refusals])
        self._receive(takes_conda=True)
        if NO_ANSWER in refusals.values():
            self._state["offline"] = time.time()
        elif uses_index:
            refusals |= self._adapt(index, batch, [name for name in for_other_torch if name in COMPANIONS])
        self._causes = {name: f"{cause}, and {refusals[name]}" if refusals.get(name) else cause for name, cause in self._causes.items()}

    def _receive(self, takes_conda: bool) -> None:
        """Installs the missing packages that other nodes can send."""
        names = [name for name, cause in self._causes.items() if cause == _NOT_SENT]
        portions: list[list[str]] = [[]]
        for name in names if not takes_conda else [name for name in names if self._packages[name].get("isCondaBuild", True)]:
            if sum(self._packages[other].get("bytes", 0) for other in portions[-1]) >= PORTION_BYTES:
                portions.append([])
            portions[-1].append(name)
        # The node learns of an installation from its first request, even if that is empty.
        for portion in filter(None, portions) if takes_conda else portions:
            wheels = self._parent.ask(
                {
                    "type": "wheels",
                    "distributions": [self._packages[name] for name in portion],
                    "takesConda": takes_conda,
                    "platform": self._plan["ownPlatform"],
                }
            )
            self._install_wheels(wheels)

    def _install_wheels(self, wheels: dict[str, str]) -> None:
        failed = self._installer.install_wheels(wheels)
        self._causes |= failed
        self._settle(list(wheels.keys() - failed.keys()))

    def _adapt(self, index: IndexInstaller, batch: list[str], companions: list[str]) -> dict[str, str]:
        """Installs the releases and the further dependencies that this node's platform needs. Returns why any cannot be had."""
        is_same_platform = all(self._plan["platform"][key] == self._plan["ownPlatform"][key] for key in ("python", "system"))
        unsuitable = [name for name in self._causes if name not in self._plan["forOtherTorch"]]
        unsuitable = [name for name in unsuitable if not is_same_platform or not _suits_python(self._packages[name])]
        if is_same_platform and not (unsuitable or companions or self._catalog.unlisted_needs(batch)):
            return {}
        limits = {name: [needs_of_torch().get(name, "")] for name in unsuitable if index.is_trusted(name)}
        for requirement in (found for name in batch for found in self._catalog.needs_of(name)):
            # The submitting node's own version may break a limit.
            if (name := normalized(requirement.name)) in limits and requirement.specifier.contains(self._packages[name]["version"], True):
                limits[name].append(str(requirement.specifier))
        refusals = index.install_other_versions(limits) | index.install_companions(companions)
        needs = self._unmet_needs(batch)
        unmet = index.install_needs(needs)
        versions, added = self._installer.versions(), self._installer.packages()
        # The node's own build of a release serves if there is no better one.
        kept = [name for name in unsuitable if name in versions and name not in added and self._packages[name].get("origin") == "public"]
        settled = [*kept, *(name for name in added if name in self._state["pending"] and name not in refusals)]
        known = [name for name in {*settled, *added} if name in self._packages]
        others = {name: versions[name] for name in known if versions[name] != self._packages[name]["version"]}
        self._state["others"] = self._state.get("others", {}) | others
        self._settle(settled)
        # Such a package is there, and may do without what it lacks.
        self._causes |= {name: f"it needs {', '.join(map(name_in, needs[name]))}" for name in unmet}
        return refusals | unmet

    def _unmet_needs(self, batch: list[str]) -> dict[str, list[str]]:
        """Returns what the installed packages lack because of this node's platform, or because they have another version here."""
        versions = self._installer.versions()
        needs: dict[str, list[str]] = {}
        for name, package in self._installer.packages().items():
            is_other = name in batch and package["version"] != self._packages[name]["version"]
            for wanted in active_requirements(fields_of(Path(package["metadata"])).get("requires-dist", [])) if name in batch else []:
                other = normalized(wanted.name)
                is_met = other in versions and wanted.specifier.contains(versions[other], True)
                is_unlisted = other not in self._packages and other not in versions and (is_other or wanted.marker)
                if not is_met and not wanted.url and (is_unlisted or (is_other and other not in self._causes)):
                    needs.setdefault(name, []).append(str(wanted))
        return needs

    def _hide_broken(self, optional: set[str]) -> list[str]:
        """Removes the optional packages that lack a dependency, because a library that finds one would fail to import it."""
        versions, added = self._installer.versions(), self._installer.packages()
        lacking = {*self._causes, *self._state["failed"]} - versions.keys()
        hidden = [name for name in optional if name in added and not lacking.isdisjoint(self._catalog.closure([name]))]
        self._save(pending=sorted({*self._state["pending"], *hidden}))
        for name in hidden:
            self._installer.uninstall(name)
            self._causes[name] = "one of its dependencies cannot be installed"
        return hidden

    def _settle(self, names: list[str]) -> None:
        """Lets Python import packages that have been installed."""
        if not names:
            return
        pending = [name for name in self._state["pending"] if name not in names]
        join_shared_folders(Path(self._installer.site), pending)
        # After a power cut, the state must not be ahead of the files.
        self._installer.flush()
        self._save(pending=pending, failed={name: failure for name, failure in self._state["failed"].items() if name not in names})
        self._done_bytes += sum(self._packages[name].get("bytes", 0) for name in names if self._causes.pop(name, None))
        if self._bytes >= PORTION_BYTES:
            self._parent.ask({"type": "progress", "done": self._done_bytes, "bytes": self._bytes})

    def _save(self, **changes: object) -> None:
        self._state |= changes
        write_json(self._path, self._state)
