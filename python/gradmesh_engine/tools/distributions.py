"""Describes the installed distributions of this interpreter, and packs them into wheels again. jobs/python/interpreter.ts runs it.

A wheel that is made from the installed files needs no index, and has exactly the code that this node runs.
"""

import csv
import glob
import hashlib
import importlib.util
import io
import json
import os
import re
import sys
import sysconfig
import zipfile
from pathlib import Path
from typing import Any

# An installer writes these itself.
INSTALLER_FILES = {"RECORD", "INSTALLER", "REQUESTED", "direct_url.json", "origin.json", "uv_cache.json", "uv_build.json"}
CONDA_MARK = "CONDA_BUILD"


def read(path: Path) -> str:
    try:
        return path.read_text("utf-8", "replace")
    except OSError:
        return ""


def record_of(metadata: Path) -> list[list[str]]:
    """Returns the path, the hash and the size of each file that a distribution has installed, without its bytecode."""
    return [row for row in csv.reader(read(metadata / "RECORD").splitlines()) if len(row) == 3 and "__pycache__/" not in row[0]]


def is_conda(metadata: Path) -> bool:
    return read(metadata / "INSTALLER").strip() == "conda"


def origin_of(metadata: Path) -> dict[str, Any] | None:
    """Returns where a package from Git or from a folder came from. Conda builds all of its releases from folders."""
    text = read(metadata / "direct_url.json")
    return None if not text or '.whl"' in text or is_conda(metadata) else dict(json.loads(text))


def describe(metadata: Path) -> dict[str, Any] | None:
    """Returns an `Installed` of jobs/python/packages-core.ts, or None if the path is not the metadata of a distribution."""
    match = re.fullmatch(r"([A-Za-z0-9][\w.-]*?)-(\d[\w.!+]*)(-.*)?\.(dist|egg)-info", metadata.name, re.ASCII)
    if match is None:
        return None
    found: dict[str, Any] = {"name": re.sub(r"[-_.]+", "-", match[1]).lower(), "version": match[2], "metadata": str(metadata)}
    origin = origin_of(metadata)
    if origin is not None and origin.get("dir_info", {}).get("editable"):
        return {**found, "source": "editable"}
    if origin is not None:
        code = sorted(row[:2] for row in record_of(metadata) if not row[0].startswith(("../", f"{metadata.name}/")))
        found["source"] = hashlib.sha256(json.dumps(code).encode()).hexdigest()[:16]
    tags = re.findall(r"^Tag: (\w+(?:\.\w+)*)-([\w.]+)-([\w.]+)\s*$", read(metadata / "WHEEL"), re.MULTILINE)
    tag = "-".join(".".join(sorted(set(parts))) for parts in zip(*tags, strict=True))
    if "-none-" not in tag and re.search(r"^Requires-Dist: torch(?![\w.-])(?!.*extra)", read(metadata / "METADATA"), re.MULTILINE):
        found["extendsTorch"] = True
    if tag and (metadata / "RECORD").exists():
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


def find_sources(installed: list[dict[str, Any]], roots: list[Path]) -> list[dict[str, Any]]:
    """Returns the editable installs and the other folders on the path, as `Source` of jobs/python/packages-core.ts with absolute paths."""
    from urllib.parse import unquote, urlparse

    sources = []
    for package in installed:
        if package.get("source") == "editable":
            metadata = Path(package["metadata"])
            folder = Path(unquote(urlparse((origin_of(metadata) or {})["url"]).path)).resolve()
            own = [root for root in roots if root.resolve().is_relative_to(folder)]
            roots = [root for root in roots if root not in own]
            names = [package["name"].replace("-", "_"), *read(metadata / "top_level.txt").split()]
            sources.append({**source_in(folder, own, names), "metadata": str(metadata)})
    sources += [source_in(root.resolve(), [root], []) for root in roots]
    # Each node has its own gradmesh and its own PyTorch.
    return [source for source in sources if (source["modules"] or source["roots"]) and not {"gradmesh", "torch"} & set(source["modules"])]


def source_in(folder: Path, roots: list[Path], names: list[str]) -> dict[str, Any]:
    """Python itself is asked where each module is, because every build backend has its own way to tell it."""

    def is_inside(text: str) -> bool:
        # A project's folder often holds its virtual environment too.
        path = Path(text).resolve()
        return os.path.isabs(text) and path.is_relative_to(folder) and not any(map(is_site, [path, *path.parents]))

    modules, found_roots = {}, [root.resolve() for root in roots]
    for name in sorted({*names, *(entry.name.partition(".")[0] for root in roots for entry in root.iterdir())}):
        spec = importlib.util.find_spec(name) if name.isidentifier() and not name.startswith("__") else None
        if spec is not None and spec.origin and is_inside(spec.origin):
            modules[name] = os.path.realpath(spec.origin)
        elif spec is not None and not spec.origin:
            # A namespace package is found through its parent folder.
            parents = map(os.path.dirname, spec.submodule_search_locations or [])
            found_roots += [Path(parent).resolve() for parent in parents if is_inside(parent)]
    return {"folder": str(folder), "roots": list(dict.fromkeys(map(str, found_roots))), "modules": modules}


def conda_libraries(files: list[Path], prefix: Path) -> set[Path]:
    """Returns the shared libraries of other conda packages that some files load. They are found by paths relative to those files."""
    import subprocess

    extensions = [str(path) for path in files if ".so" in path.suffixes]
    if not extensions or sys.platform != "linux":
        return set()
    listing = subprocess.run(["ldd", *extensions], capture_output=True, text=True, check=False).stdout
    found = {Path(os.path.normpath(path)) for path in re.findall(r" => (/.*) \(0x", listing)}
    return {path for path in found if path.parent == prefix / "lib"}


def pack(metadata: Path, wheel: Path) -> None:
    """Writes the wheel of an installed distribution. The file appears only once it is complete."""
    site, data = metadata.parent, f"{metadata.name.removesuffix('.dist-info')}.data"
    prefix = Path(os.path.normpath(site / "../../..")) if is_site(site) else site
    # An installer writes the commands of entry points for its own interpreter.
    commands = {prefix / "bin" / name for name in re.findall(r"^([^\s=\[]+)\s*=", read(metadata / "entry_points.txt"), re.MULTILINE)}
    left_out = commands | {metadata / name for name in INSTALLER_FILES}
    files = {Path(os.path.normpath(site / row[0])): row[1:] for row in record_of(metadata)}
    libraries = conda_libraries(list(files), prefix) if is_conda(metadata) else set()
    texts = {CONDA_MARK: ""} if libraries else {}
    if (origin := origin_of(metadata)) is not None:
        texts["origin.json"] = json.dumps(origin)
    rows = []
    wheel.parent.mkdir(parents=True, exist_ok=True)
    partial = wheel.with_suffix(f".{os.getpid()}")
    with zipfile.ZipFile(partial, "w", zipfile.ZIP_DEFLATED, compresslevel=1, strict_timestamps=False) as archive:
        for path in sorted({*files, *libraries} - left_out):
            if not path.is_file() or not path.is_relative_to(prefix):
                continue
            if path.is_relative_to(site):
                archive.write(path, name := str(path.relative_to(site)))
            elif path.parent != prefix / "bin":
                archive.write(path, name := f"{data}/data/{path.relative_to(prefix)}")
            else:
                info = zipfile.ZipInfo.from_file(path, name := f"{data}/scripts/{path.name}", strict_timestamps=False)
                archive.writestr(info, re.sub(rb"\A#!.*python.*", b"#!python", path.read_bytes()))
            rows.append([name, *files.get(path, ["", ""])])
        record = io.StringIO()
        csv.writer(record, lineterminator="\n").writerows([*rows, *([f"{metadata.name}/{name}", "", ""] for name in [*texts, "RECORD"])])
        for name, text in {**texts, "RECORD": record.getvalue()}.items():
            archive.writestr(f"{metadata.name}/{name}", text)
    partial.replace(wheel)


def main(command: str, *arguments: str) -> dict[str, Any]:
    if command == "pack":
        from concurrent.futures import ThreadPoolExecutor

        with ThreadPoolExecutor(4) as threads:
            list(threads.map(pack, map(Path, arguments[::2]), map(Path, arguments[1::2])))
        return {"isPacked": True}
    folders, roots = search_path()
    # Python imports the first distribution of a name.
    installed = list({package["name"]: package for package in reversed(describe_all(folders))}.values())
    if command == "sources":
        return {"platform": platform(), "installed": installed, "sources": find_sources(installed, roots)}
    for cache in arguments:
        for marker in glob.glob(os.path.join(glob.escape(cache), "*", "complete")):
            installed += describe_all(list(Path(marker).parent.glob("lib/*/site-packages")))
    return {"platform": platform(), "installed": installed}


if __name__ == "__main__":
    # The files next to this one are none of the node's modules.
    sys.path = [entry for entry in sys.path if entry != os.path.dirname(os.path.realpath(__file__))]
    print("gradmesh", json.dumps(main(*sys.argv[1:])), flush=True)
