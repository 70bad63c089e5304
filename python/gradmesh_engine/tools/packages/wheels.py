"""Packs installed distributions into wheels again. Such a wheel needs no index, and has exactly the code that this node runs."""

import csv
import io
import json
import os
import re
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .distributions import CONDA_MARK, is_conda, is_site, origin_of, record_of
from .formats import read
from .libraries import conda_libraries

# An installer writes these itself.
INSTALLER_FILES = {"RECORD", "INSTALLER", "REQUESTED", "direct_url.json", "origin.json", "uv_cache.json", "uv_build.json"}


def pack(metadata: Path, wheel: Path) -> None:
    """Writes the wheel of an installed distribution. The file appears only once it is complete."""
    site, data = metadata.parent, f"{metadata.name.removesuffix('.dist-info')}.data"
    prefix = Path(os.path.normpath(site / "../../..")) if is_site(site) else site
    # An installer writes the commands of entry points for its own interpreter.
    commands = {prefix / "bin" / name for name in re.findall(r"^([^\s=\[]+)\s*=", read(metadata / "entry_points.txt"), re.MULTILINE)}
    left_out = commands | {metadata / name for name in INSTALLER_FILES}
    files = {Path(os.path.normpath(site / row[0])): row[1:] for row in record_of(metadata)}
    # The files find the libraries of other conda packages by relative paths. The mark lists those that the receiver must have itself.
    libraries, of_mkl = conda_libraries(files, prefix) if is_conda(metadata) else (set(), set())
    texts = {CONDA_MARK: " ".join(sorted(of_mkl))} if libraries or of_mkl else {}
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
            # With a fixed time, the same files give the same wheel.
            info = zipfile.ZipInfo(f"{metadata.name}/{name}")
            info.external_attr = 0o100644 << 16
            archive.writestr(info, text, zipfile.ZIP_DEFLATED)
    partial.replace(wheel)


def pack_all(*paths: str) -> None:
    """Takes pairs of a distribution's metadata folder and the path of its wheel."""
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(pack, map(Path, paths[::2]), map(Path, paths[1::2])))
