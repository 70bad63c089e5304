"""Reads the dependencies in pyproject.toml, uv.lock or a script's header (PEP 723) as lines for pip.

pip cannot tie a package to an index. The lines of a lock therefore come in groups, each with one index, which are installed one by one.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any
from urllib.parse import urlparse

from .formats import name_in, normalized, read
from .indexes import Indexes, is_pypi, without_credentials
from .installer import find_uv

# Begins a group. The name of its index follows, unless that is PyPI.
GROUP = "# locked:"
# Begins a line with an index from which a project takes its PyTorch. That may have torchvision for a node's build too.
TORCH_INDEX = "# index of PyTorch: "
# The node's own build serves, whatever index the project takes these from.
TORCH_FAMILY = ("torch", "torchvision", "torchaudio")


def header_of(script: str) -> str:
    blocks = re.findall(r"^# /// script[ \t]*\n((?:#(?: .*)?\n)*?)# ///[ \t]*$", script, re.MULTILINE)
    if len(blocks) != 1:
        raise ValueError("it needs exactly one header from '# /// script' to '# ///'; to write one, run: uv add --script FILE PACKAGE")
    return re.sub(r"^# ?", "", blocks[0], flags=re.MULTILINE)


def with_source(requirement: object, sources: dict[str, Any]) -> str:
    """Applies the entry of `tool.uv.sources`, without which pip would look for another package of that name."""
    match = re.fullmatch(r"\s*([A-Za-z0-9][\w.-]*)\s*(\[.*?\])?[^;\n]*(;.*)?", requirement) if isinstance(requirement, str) else None
    if match is None:
        raise ValueError(f"{requirement!r} is not a requirement, such as 'numpy>=2'")
    name, extras, marker = match[1], match[2] or "", f" {match[3]}" if match[3] else ""
    source = sources.get(normalized(name))
    if source is None or normalized(name) in TORCH_FAMILY:
        return match[0].strip()
    if isinstance(source, dict) and "marker" not in source:
        folder = f"#subdirectory={source['subdirectory']}" if "subdirectory" in source else ""
        if "git" in source:
            revision = "".join(f"@{source[key]}" for key in ("rev", "tag", "branch") if key in source)
            return f"{name}{extras} @ git+{source['git'].removeprefix('git+')}{revision}{folder}{marker}"
        if "url" in source:
            return f"{name}{extras} @ {source['url']}{folder}{marker}"
        if "path" in source:
            return f"{os.path.join('.', source['path'])}{extras}{marker}"
    raise ValueError(f"pip cannot follow the source of {name} in tool.uv.sources; install it on this node, and pass --requirements auto")


def lines_of(table: dict[str, Any], tools: dict[str, Any]) -> list[str]:
    dependencies = table.get("dependencies", [])
    if "dependencies" in table.get("dynamic", []) or (not dependencies and "dependencies" in tools.get("poetry", {})):
        raise ValueError("it has no list in project.dependencies; name a requirements file, or pass --requirements auto")
    if not isinstance(dependencies, list):
        raise ValueError("its dependencies must be a list of strings")
    sources = {normalized(name): source for name, source in tools.get("uv", {}).get("sources", {}).items()}
    python = [f"python{table['requires-python']}"] if "requires-python" in table else []
    return [*python, *(with_source(requirement, sources) for requirement in dependencies)]


def indexes_in(tools: dict[str, Any], folder: Path) -> list[dict[str, Any]]:
    """Returns the indexes in a project's settings for uv, as entries of `tool.uv.index`."""
    found = []
    for settings in tools.get("uv", {}), tomllib.loads(read(folder / "uv.toml").removeprefix("\ufeff")):
        urls = [*filter(None, [settings.get("index-url")]), *settings.get("extra-index-url", [])]
        found += [*settings.get("index", []), *({"url": url} for url in urls)]
        found += [{"url": url, "format": "flat"} for url in settings.get("find-links", [])]
    return found


def _may_be_private(index: dict[str, Any]) -> bool:
    url = index.get("url", index.get("name", ""))
    return not (url.lower() == "pypi" or is_pypi(url) or urlparse(url).hostname == "download.pytorch.org")


def needs_lock(tools: dict[str, Any], folder: Path) -> bool:
    """Whether a project takes any package but PyTorch from an index of its own, so that only uv can tell which."""
    for tool in "poetry", "pdm":
        if any(map(_may_be_private, tools.get(tool, {}).get("source", []))):
            raise ValueError(f"pip cannot follow the indexes in tool.{tool}.source; install the project, and pass --requirements auto")
    sources = [source for name, source in tools.get("uv", {}).get("sources", {}).items() if normalized(name) not in TORCH_FAMILY]
    entries = [entry for source in sources for entry in (source if isinstance(source, list) else [source])]
    is_assigned = any("index" in entry for entry in entries)
    return is_assigned or any(_may_be_private(index) and not index.get("explicit") for index in indexes_in(tools, folder))


def _indexes_of_torch(tools: dict[str, Any], indexes: list[dict[str, Any]]) -> list[str]:
    sources = [source for name, source in tools.get("uv", {}).get("sources", {}).items() if normalized(name) in TORCH_FAMILY]
    names = [entry.get("index") for source in sources for entry in (source if isinstance(source, list) else [source])]
    return [TORCH_INDEX + index["url"] for index in indexes if index.get("name", "") in names]


def run_uv(arguments: list[str], folder: Path) -> str:
    uv = find_uv()
    if uv is None:
        raise ValueError(f"reading it needs uv; run: {sys.executable} -m pip install uv")
    done = subprocess.run([uv, *arguments, "--color", "never"], cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise ValueError(" ".join(done.stderr.split()).rpartition("error: ")[2][:300])
    return done.stdout


def lock_and_export(path: Path) -> list[str]:
    """Locks a project in a folder of links to its files, so that its own folder does not change."""
    is_script = path.suffix == ".py"
    name, lock = (path.name, f"{path.name}.lock") if is_script else ("pyproject.toml", "uv.lock")
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        for entry in path.parent.iterdir():
            if entry.name == lock:
                shutil.copy(entry, folder)
            elif entry.name not in (name, ".venv", ".python-version"):
                (folder / entry.name).symlink_to(entry)
        shutil.copy(path, folder / name)
        run_uv(["lock", "--no-python-downloads", "--python", sys.executable, *([f"--script={name}"] if is_script else [])], folder)
        return [line.replace(temporary, ".") for line in export_lock(folder / lock)]


def export_lock(path: Path) -> list[str]:
    """uv says which packages of the lock count, and for which platforms. It does not say which index each has."""
    flags = ["--frozen", "--offline", "--no-header", "--no-annotate", "--no-editable"]
    script = path.name.removesuffix(".lock")
    chosen = ["--no-emit-project", "--no-dev"] if script == "uv" else [f"--script={script}"]
    whole, without_torch = (run_uv(["export", *flags, *chosen, *pruned], path.parent) for pruned in ([], ["--prune", "torch"]))
    # Each node has what its own PyTorch depends on.
    exported = "\n".join([*re.findall(r"^torch[= ].*?(?=\\?$)", whole, re.MULTILINE), without_torch.replace("\\\n", "")])
    project = read(path.with_name("pyproject.toml" if script == "uv" else script)).removeprefix("\ufeff")
    tools = tomllib.loads(project if script == "uv" else header_of(project)).get("tool", {})
    indexes = indexes_in(tools, path.parent)
    packages = tomllib.loads(read(path)).get("package", [])
    unlocked = _indexes_of_torch(tools, indexes)
    groups: dict[tuple[bool, tuple[str, ...]], list[str]] = {}
    for line in (" ".join(line.split()) for line in exported.splitlines() if line.strip()):
        if name_in(line) in TORCH_FAMILY:
            unlocked.append(line.partition(" --hash")[0])
            continue
        release = [package for package in packages if line.split()[0] == f"{package['name']}=={package.get('version')}"]
        # pip needs a hash for each line of a file, or for none.
        groups.setdefault(("--hash" in line, _head_of(release, indexes)), []).append(line)
    return [*unlocked, *(line for (_, head), lines in groups.items() for line in (*head, *lines))]


def _head_of(release: list[dict[str, Any]], indexes: list[dict[str, Any]]) -> tuple[str, ...]:
    """Returns the first lines of the group of a locked release. For one from PyPI, a node uses its own index, which may be a mirror."""
    registries = {package["source"]["registry"]: package for package in release if "registry" in package["source"]}
    if not registries:
        return (f"{GROUP} direct",)
    if all(map(is_pypi, registries)):
        return (GROUP,)
    name = ""
    urls, options = [], []
    for registry, package in registries.items():
        index = next((index for index in indexes if without_credentials(index["url"]) == without_credentials(registry)), {"url": registry})
        name = index.get("name", name)
        if "://" not in registry:
            files = [file["path"] for file in [*package.get("wheels", []), package.get("sdist", {})] if "path" in file]
            options += sorted({f'--find-links "{os.path.dirname(os.path.join(registry, file))}"' for file in files})
        elif index.get("format") == "flat":
            options.append(f"--find-links {index['url']}")
        else:
            urls.append(index["url"])
        if registry.startswith("http://"):
            options.append(f"--trusted-host {urlparse(registry).netloc}")
    return (f"{GROUP} {name or 'unnamed'}", *Indexes(tuple(urls)).options(), *options)


def read_dependencies(name: str) -> list[str]:
    path = Path(name)
    if path.suffix == ".lock":
        return export_lock(path)
    text = path.read_text("utf-8-sig")
    table = tomllib.loads(header_of(text) if path.suffix == ".py" else text)
    if path.suffix != ".py" and "project" not in table:
        raise ValueError("it has no table [project]; name a requirements file, or pass --requirements auto")
    for parent in path.parent.parents if path.suffix != ".py" else []:
        text = read(parent / "pyproject.toml").removeprefix("\ufeff")
        if "[tool.uv.workspace]" in text and needs_lock(tomllib.loads(text)["tool"], parent):
            raise ValueError(f"its workspace has package indexes of its own; pass --requirements {parent / 'uv.lock'}")
    tools = table.get("tool", {})
    if needs_lock(tools, path.parent):
        return lock_and_export(path)
    return [*lines_of(table.get("project", table), tools), *_indexes_of_torch(tools, indexes_in(tools, path.parent))]
