"""Reads the dependencies in pyproject.toml, uv.lock or a script's header (PEP 723) as lines for pip. jobs/python/interpreter.ts runs it."""

import importlib
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any


def parse_toml(text: str) -> dict[str, Any]:
    for name in "tomllib", "tomli":
        try:
            return dict(importlib.import_module(name).loads(text))
        except ModuleNotFoundError:
            pass
    raise ValueError(f"this Python cannot read TOML; run: {sys.executable} -m pip install tomli")


def header_of(script: str) -> str:
    blocks = re.findall(r"^# /// script[ \t]*\n((?:#(?: .*)?\n)*?)# ///[ \t]*$", script, re.MULTILINE)
    if len(blocks) != 1:
        raise ValueError("it needs exactly one header from '# /// script' to '# ///'; to write one, run: uv add --script FILE PACKAGE")
    return re.sub(r"^# ?", "", blocks[0], flags=re.MULTILINE)


def normalized(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def with_source(requirement: object, sources: dict[str, Any]) -> str:
    """Applies the entry of `tool.uv.sources`, without which pip would look for another package of that name."""
    match = re.fullmatch(r"\s*([A-Za-z0-9][\w.-]*)\s*(\[.*?\])?[^;\n]*(;.*)?", requirement) if isinstance(requirement, str) else None
    if match is None:
        raise ValueError(f"{requirement!r} is not a requirement, such as 'numpy>=2'")
    name, extras, marker = match[1], match[2] or "", f" {match[3]}" if match[3] else ""
    source = sources.get(normalized(name))
    # The node's own build serves, whatever index the project takes these from.
    if source is None or normalized(name) in ("torch", "torchvision", "torchaudio"):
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


def export_lock(path: Path) -> list[str]:
    """Only uv knows all versions of its format."""
    uv = shutil.which("uv", path=os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()]))
    if uv is None:
        raise ValueError(f"reading it needs uv; run: {sys.executable} -m pip install uv")
    flags = ["--frozen", "--offline", "--no-hashes", "--no-header", "--no-annotate", "--no-editable", "--color", "never"]
    script = path.name.removesuffix(".lock")
    chosen = ["--no-emit-project", "--no-dev"] if script == "uv" else [f"--script={script}"]
    done = subprocess.run([uv, "export", *flags, *chosen], cwd=path.parent, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise ValueError(" ".join(done.stderr.split()).removeprefix("error: ")[:300])
    return done.stdout.splitlines()


def read_dependencies(path: Path) -> list[str]:
    if path.suffix == ".lock":
        return export_lock(path)
    text = path.read_text("utf-8-sig")
    table = parse_toml(header_of(text) if path.suffix == ".py" else text)
    if path.suffix != ".py" and "project" not in table:
        raise ValueError("it has no table [project]; name a requirements file, or pass --requirements auto")
    return lines_of(table.get("project", table), table.get("tool", {}))


if __name__ == "__main__":
    try:
        print("gradmesh", json.dumps({"lines": read_dependencies(Path(sys.argv[1]))}))
    except (ValueError, OSError) as error:
        sys.exit(f"error: {error}")
