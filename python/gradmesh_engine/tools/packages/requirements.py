"""Installs a requirements file with pip. uv does not serve here, because it would not see the node's packages and would install PyTorch."""

import os
import re
import sys
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

from .distributions import content_of_wheel, describe_wheel, installed_packages, origin_of
from .folders import join_shared_folders
from .formats import active_requirements, name_in, normalized, packaging
from .installer import Installer
from .projects import GROUP, TORCH_INDEX
from .torch_build import fit_companions, needs_of_torch, torch_version
from .versions import list_packages

_INDEX_OPTION = re.compile(r"-i|-f|--(index-url|extra-index-url|no-index|find-links|trusted-host)")
_DIRECT_REFERENCE = re.compile(r"(?!-)([^;\s]*(://|\.whl\b)|[^;]*@\s*[\w+]+:)")


def install_requirements(installer: Installer, files: str, name: str, keeps_torch: bool) -> dict[str, Any]:
    """Installs the file `name` in the folder `files`, and exits if pip fails. Returns what layers.py records about the packages."""
    constraints = os.path.join(installer.folder, "constraints.txt")
    Path(constraints).write_text(f"torch==={torch_version()}\n" if keeps_torch and torch_version() else "")
    failed: dict[str, str] = {}
    outputs: list[str] = []

    def pip(*arguments: str) -> None:
        code, output = installer.run([*installer.pip(), *arguments], cwd=files)
        if code != 0:
            sys.exit(1)
        outputs.append(output)

    text = _text_of(Path(files, name))
    if keeps_torch:
        text, failed = _without_conflicts(text)
    unlocked, *groups = f"\n{text}".split(f"\n{GROUP}")
    for group in groups:
        index, *lines = group.splitlines()
        lines = [_with_credentials(line, index.strip()) for line in lines]
        # Unless the group is of PyPI, the node's package of the same name and version may be another one.
        pip("--no-deps", *(["--ignore-installed"] if index else []), *installer.from_lines(lines, files))
    lines = _lines_of(unlocked, Path(files))
    options = list(filter(_INDEX_OPTION.match, lines))
    # pip would skip a file or a commit if the node has a package of the same name and version.
    if direct := _not_installed(list(filter(_DIRECT_REFERENCE.match, lines))):
        pip("--no-deps", "--ignore-installed", *installer.from_lines([*options, *direct], files))
    if lines:
        pip(*(installer.from_lines(lines, files) if keeps_torch else ["-r", name]), "-c", constraints)
    Path(files, ".lines.txt").unlink(missing_ok=True)
    own = set(installer.packages())
    inherited = set(map(normalized, re.findall(r"^\s*Requirement already satisfied: ([\w.-]+)", "".join(outputs), re.MULTILINE))) - own
    if rebuilt := _rebuilt_wheels(options, files, inherited):
        pip("--no-deps", "--ignore-installed", "--no-index", *rebuilt)
    join_shared_folders(Path(installer.site))
    of_project = [f"--extra-index-url {line.removeprefix(TORCH_INDEX)}" for line in text.splitlines() if line.startswith(TORCH_INDEX)]
    failed |= fit_companions(installer, [*options, *of_project])
    return {"resolved": sorted(own | inherited), "failed": failed}


def _without_conflicts(text: str) -> tuple[str, dict[str, str]]:
    """Leaves out the lines that contradict the node's PyTorch, and says why. A lock has the dependencies of another one."""
    own = list_packages()
    lines, causes = [], {}
    for line in text.splitlines():
        name = name_in(line)
        allowed = packaging("specifiers").SpecifierSet(needs_of_torch().get(name, ""))
        for wanted in active_requirements([line.partition(" --hash")[0]]) if allowed and name in own else []:
            pins = [specifier.version for specifier in wanted.specifier if specifier.operator == "==" and "*" not in specifier.version]
            has_one_version = any(specifier.operator == "==" for specifier in allowed)
            if any(pin not in allowed for pin in pins) or (has_one_version and own[name] not in wanted.specifier):
                causes[name] = f"the node's PyTorch needs {name}{allowed}, so {own[name]} stays"
                break
        else:
            lines.append(line)
    return "\n".join(lines), causes


def _text_of(path: Path) -> str:
    """PowerShell writes UTF-16."""
    content = path.read_bytes()
    return content.decode("utf-16" if content.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig", "replace").replace("\r\n", "\n")


def _lines_of(text: str, folder: Path, parents: tuple[Path, ...] = ()) -> list[str]:
    """Returns the lines of a requirements file and of the local files that it includes, without comments."""
    lines = []
    for whole in text.replace("\\\n", "").splitlines():
        line = re.sub(r"(^|\s)#.*", "", whole).strip()
        option = re.fullmatch(r"""(-[rf]|--requirement|--find-links)[\s=]*["']?(.+?)["']?""", line)
        path = (folder / option[2]).resolve() if option else None
        if path is None or not path.exists():
            lines.append(line)
        elif line.startswith(("-f", "--find-links")):
            lines.append(f'--find-links "{path}"')
        elif path not in parents:
            lines += _lines_of(_text_of(path), path.parent, (*parents, path))
    return list(filter(None, lines))


def _not_installed(references: list[str]) -> list[str]:
    """Leaves out the wheels that the node has from the same web address, such as a build of PyTorch."""
    origins = (origin_of(Path(package["metadata"])) or {} for package in (installed_packages() if references else []))
    urls = {unquote(url) for origin in origins if re.fullmatch(r"https?:.*\.whl", url := origin.get("url", ""))}
    return [line for line in references if urls.isdisjoint(unquote(line).split())]


def _with_credentials(line: str, index: str) -> str:
    """Adds the user and the password of a named index, from the variables in which uv looks for them."""
    prefix = "UV_INDEX_" + re.sub(r"\W", "_", index).upper()
    user, password = (quote(os.environ.get(f"{prefix}_{part}", ""), safe="") for part in ("USERNAME", "PASSWORD"))
    if name_in(line) or not (user or password):
        return line
    return re.sub(r"://([^/]*@)?", f"://{user}:{password}@", line, count=1)


def _rebuilt_wheels(options: list[str], files: str, inherited: set[str]) -> list[str]:
    """Returns the wheels in the folders of `--find-links` that pip has skipped for another build of their version."""
    folders = [Path(files, match[1]) for line in options if (match := re.fullmatch(r'--find-links "(.*)"', line))]
    wheels = {describe_wheel(path): path for folder in folders for path in folder.glob("*.whl")}
    return [
        str(wheel)
        for package in (installed_packages() if wheels else [])
        if package["name"] in inherited
        and (wheel := wheels.get((package["name"], package["version"], package.get("tag", ""))))
        and package.get("content") not in (None, content_of_wheel(wheel))
    ]
