"""Compares the files that two runs of a script have written.

Files of PyTorch, safetensors, NumPy, JSON, CSV and text are compared by their values, and others by their bytes. Logs, files with a date in
their name, measurements such as times, and the counters under `loops` in a checkpoint of Lightning are left out.
"""

import csv
import filecmp
import hashlib
import itertools
import json
import os
import pickle
import re
import zipfile
from collections.abc import Iterator
from pathlib import Path

import torch

from ..errors import UsageError
from ..model.state_dict import read_tensors
from .values import STRICT_TOLERANCE, Values, first_difference, is_measurement, leaves

# The folders of a run that have the script's files, and what the script calls them.
_FOLDERS = {"output": "output/", "project-files": ""}
_DATE = r"\d{4}-\d\d-\d\d|\d{8}[-_T]\d{4,6}|[A-Z][a-z]{2}\d\d_\d\d-\d\d-\d\d|(?<![\d.])1\d{9}(?!\d)"
# Logs repeat their first lines after each restart, and each process has generators of its own.
_UNCOMPARED = re.compile(rf"\.log$|(^|/)(events\.out\.tfevents|rng_state|random_states|wandb/|\.trackers\.json|__pycache__/)|{_DATE}")
CLOCK = re.compile(rf"{_DATE}|\d+:\d\d(:\d\d)?([.,]\d+)?|[\d.]+ ?(m?s|secs?|seconds|min|\w+/s|s/it)\b")
_NUMBER = re.compile(r"(-?\d+\.?\d*(?:[eE][-+]?\d+)?)")
# A smaller array may hold metrics, which have the rounding errors of the inner loop.
_MAX_METRICS = 16
_MAX_CHECKPOINTS = 8
# A tracker names its folders by random ids.
_RANDOM_ID = re.compile(r"[0-9a-f]{8}")


def file_differences(expected: Path, actual: Path, tolerance: float) -> tuple[list[tuple[str, str]], list[str], list[str]]:
    """Returns the name of each file that differs and how, the names of all compared files, and those of the others."""
    before, after = _files_of(expected), _files_of(actual)
    skipped = sorted(name for name in before if _UNCOMPARED.search(name))
    compared = sorted(name for name in before | after if not _UNCOMPARED.search(name))
    differences = []
    for name in compared:
        if name not in before or name not in after:
            differences.append((name, "is missing" if name in before else "is not written by one process"))
        elif not filecmp.cmp(before[name], after[name], shallow=False):
            how = _compare(before[name], after[name], tolerance)
            differences += [] if how is None else [(name, how)]
    return differences, compared, skipped


def written_files(folders: list[str], since_ns: int) -> dict[str, list[Path]]:
    """Returns the files that have changed after a time, by name. A port may move them, so only a folder with a number counts."""
    names: dict[str, list[Path]] = {}
    for folder in folders:
        for parent, _, files in os.walk(folder):
            for path in (Path(parent, name) for name in files):
                name = path.relative_to(folder)
                if not (_UNCOMPARED.search(str(name)) or _RANDOM_ID.search(str(name))) and path.lstat().st_mtime_ns > since_ns:
                    numbered = [index for index, part in enumerate(name.parts) if re.search(r"\d", part)]
                    names.setdefault("/".join(name.parts[min(numbered, default=-1) :]), []).append(path)
    return dict(sorted(names.items()))


def latest_checkpoints(files: dict[str, list[Path]]) -> dict[str, Values]:
    """Returns the tensors in the last few of those files that have any. It leaves out a name that several files have."""
    paths = {name: own[0] for name, own in files.items() if len(own) == 1 and own[0].is_file() and _may_have_tensors(own[0])}
    latest = sorted(paths, key=lambda name: paths[name].stat().st_mtime_ns)[-_MAX_CHECKPOINTS:]
    return {name: tensors_in_file(paths[name]) for name in latest}


def tensors_in_file(path: Path) -> Values:
    return {name: value for name, value in (_values_in(path) or {}).items() if isinstance(value, torch.Tensor)}


def _may_have_tensors(path: Path) -> bool:
    return path.suffix == ".safetensors" or (path.suffix != ".npz" and zipfile.is_zipfile(path))


def _files_of(run: Path) -> dict[str, Path]:
    return {
        f"{label}{path.relative_to(run / folder)}": path
        for folder, label in _FOLDERS.items()
        for path in (run / folder).rglob("*")
        if path.is_file() and not path.is_symlink()
    }


def _compare(expected: Path, actual: Path, tolerance: float) -> str | None:
    before, after = _values_in(expected), _values_in(actual)
    if before is None or after is None:
        return "has other bytes"
    weights = [name for name, value in before.items() if isinstance(value, torch.Tensor) and len(value) > _MAX_METRICS]
    difference = first_difference(before, after, tolerance) or first_difference(
        {name: before[name] for name in weights}, {name: after[name] for name in weights}, STRICT_TOLERANCE
    )
    return difference and f"differs: {difference[0] or 'its content'} {difference[1]}"


def _values_in(path: Path) -> Values | None:
    """Returns None for a format that is unknown."""
    try:
        if path.suffix == ".safetensors":
            return dict(leaves("", read_tensors(str(path), path.name)))
        if path.suffix in (".npy", ".npz"):
            import numpy

            arrays = numpy.load(path)
            return dict(leaves("", arrays if path.suffix == ".npy" else dict(arrays)))
        if zipfile.is_zipfile(path):
            return _values_in_archive(path)
        text = path.read_text(encoding="utf-8-sig")
        if path.suffix == ".json":
            return dict(leaves("", json.loads(text)))
        if path.suffix == ".jsonl":
            return dict(leaves("lines", [json.loads(line) for line in text.splitlines() if line.strip()]))
        if path.suffix in (".csv", ".tsv"):
            return dict(_cells(text, "," if path.suffix == ".csv" else "\t"))
        return dict(pair for number, line in enumerate(text.splitlines(), 1) for pair in _words(f"line {number}", line))
    except ValueError, UsageError, csv.Error, zipfile.BadZipFile:
        return None


def _values_in_archive(path: Path) -> Values:
    """Reads a file of `torch.save` without running its code. If it has objects of other classes, only its tensors' bytes count."""
    try:
        content = torch.load(path, map_location="cpu", weights_only=True)
        if isinstance(content, dict) and "pytorch-lightning_version" in content:
            # These count the calls that one process has made. The checkpoint's `epoch` and `global_step` are those of the run.
            content.pop("loops", None)
        return dict(leaves("", content))
    except pickle.UnpicklingError, RuntimeError:
        with zipfile.ZipFile(path) as archive:
            is_torch = any(name.endswith("/data.pkl") for name in archive.namelist())
            names = [name for name in archive.namelist() if "/data/" in name or not is_torch]
            return {f"the hash of {name}": hashlib.sha256(archive.read(name)).hexdigest()[:16] for name in names}


def _cells(text: str, delimiter: str) -> Iterator[tuple[str, object]]:
    rows = list(csv.reader(text.splitlines(), delimiter=delimiter))
    for number, row in enumerate(rows, 1):
        for index, (title, cell) in enumerate(itertools.zip_longest(rows[0], row, fillvalue=""), 1):
            if not is_measurement(title):
                yield from _words(f"column {index} of row {number}", cell)


def _words(place: str, text: str) -> Iterator[tuple[str, object]]:
    """Yields a text without its numbers, and then the numbers. Times and speeds are left out."""
    parts = _NUMBER.split(CLOCK.sub("", text))
    yield f"the text of {place}", "" if text.startswith("/") else "#".join(parts[::2])
    for index, (label, number) in enumerate(zip(parts[::2], parts[1::2], strict=False), 1):
        if not is_measurement(label):
            yield f"number {index} in {place}", int(number) if number.lstrip("-").isdigit() else float(number)
