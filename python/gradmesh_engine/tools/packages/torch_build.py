"""Keeps an installation consistent with the node's own build of PyTorch."""

import functools
import re
from pathlib import Path
from typing import Any

from .distributions import installed_packages
from .formats import active_requirements, fields_of, normalized
from .installer import Installer

# Each release of these is compiled for each build of PyTorch, and has that build's suffix, such as +cpu.
COMPANIONS = ("torchvision", "torchaudio")
_ACCELERATOR_LIBRARY = re.compile(r"nvidia-|cuda-|rocm|(pytorch-)?triton(-|$)|intel-|onemkl-|oneccl|mkl$")


@functools.cache
def _own_packages() -> dict[str, dict[str, Any]]:
    return {package["name"]: package for package in installed_packages()}


def torch_version() -> str | None:
    return _own_packages().get("torch", {}).get("version")


@functools.cache
def needs_of_torch() -> dict[str, str]:
    """Returns all that this node's PyTorch depends on, with the versions that it allows. A library for its accelerator has one."""
    packages = _own_packages()
    needs: dict[str, list[str]] = {}
    pending: list[tuple[str, set[str]]] = [("torch", set())]
    while pending:
        name, extras = pending.pop()
        lines = fields_of(Path(packages[name]["metadata"])).get("requires-dist", []) if name in packages else []
        for requirement in active_requirements(lines, extras):
            other = normalized(requirement.name)
            if other not in needs:
                pending.append((other, requirement.extras))
            needs.setdefault(other, []).extend(map(str, requirement.specifier))
    pins = {name: [f"=={packages[name]['version']}"] for name in needs if name in packages and is_accelerator_library(name)}
    return {name: ",".join(specifiers) for name, specifiers in (needs | pins).items()}


def is_accelerator_library(name: str) -> bool:
    """Only a dependency of PyTorch is one. DALI and cuda-python have such names too."""
    return _ACCELERATOR_LIBRARY.match(name) is not None


def fit_companions(installer: Installer, options: list[str]) -> dict[str, str]:
    """Replaces the companions that pip has installed with those for the node's build. Returns why any had to be removed.

    Args:
        options: The lines of a requirements file that name the indexes.
    """
    own = installer.packages()
    torch = torch_version()
    if torch is None or "torch" in own:
        return {}
    build = torch.partition("+")[2]
    failed = {}
    for name in own.keys() & COMPANIONS:
        release, _, other = own[name]["version"].partition("+")
        if other != build:
            # `==` would match every build.
            pin = f"{name}==={release}+{build}".removesuffix("+")
            installer.run([*installer.pip(), "--no-deps", "--retries", "1", *installer.from_lines([*options, pin])])
        if installer.run([installer.python, "-c", f"import {name}"])[0] != 0:
            installer.uninstall(name)
            failed[name] = no_build_of(name)
    return failed


def no_build_of(name: str) -> str:
    return f"the package index has no build of it for torch {torch_version()}; install {name} from where that node has its PyTorch"
