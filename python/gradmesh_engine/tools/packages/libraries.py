"""Finds out which shared libraries a compiled package loads."""

import contextlib
import mmap
import os
import re
import struct
import sys
from collections.abc import Iterable
from pathlib import Path

_TORCH_LIBRARY = re.compile(r"lib(torch|c10)(_\w+)?\.so")
_SECTION_HEADER = struct.Struct("<4xI16xQQI20x")
_DYNAMIC_SECTION, _NEEDED_ENTRY = 6, 1


def is_library(name: str) -> bool:
    return re.search(r"\.so(\.[\d.]+)?$", name) is not None


def needed_by(path: Path) -> list[str]:
    """Returns the names of the libraries that a 64-bit ELF file is linked against. Any other file needs none."""
    with (
        contextlib.suppress(OSError, ValueError, struct.error, IndexError),
        open(path, "rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content,
    ):
        if content[:6] != b"\x7fELF\x02\x01":
            return []
        table, count = struct.unpack_from("<Q12xH", content, 40)
        sections = list(_SECTION_HEADER.iter_unpack(content[table : table + count * _SECTION_HEADER.size]))
        starts = [
            sections[strings][1] + value
            for kind, offset, size, strings in sections
            if kind == _DYNAMIC_SECTION
            for entry, value in struct.iter_unpack("<qQ", content[offset : offset + size])
            if entry == _NEEDED_ENTRY
        ]
        return [content[start : content.find(b"\0", start)].decode() for start in starts]
    return []


def links_torch(libraries: Iterable[Path]) -> bool:
    return any(_TORCH_LIBRARY.match(name) for path in libraries for name in needed_by(path))


def conda_libraries(files: Iterable[Path], prefix: Path) -> tuple[set[Path], set[str]]:
    """Returns the libraries of other conda packages that some files load, and the names under which they load MKL.

    Those of PyTorch are in neither. A process has loaded them by the time that it imports an extension of PyTorch.
    """
    found: set[Path] = set()
    of_mkl: set[str] = set()
    pending = [path for path in files if is_library(path.name)]
    while pending:
        for name in needed_by(pending.pop()):
            path = prefix / "lib" / name
            if path in found or not path.exists() or _TORCH_LIBRARY.match(name):
                continue
            if path.resolve().name.startswith("libmkl"):
                of_mkl.add(name)
            else:
                found.add(path)
                pending.append(path)
    return found, of_mkl


def lend_libraries(names: list[str], environment: Path) -> bool:
    """Links this node's own BLAS libraries into an environment. Returns whether it has all that are named."""
    for folder in Path(sys.prefix, "lib"), Path(sys.base_prefix, "lib"):
        if all((folder / name).exists() for name in names):
            # MKL loads its other parts from its own folder.
            for name in {*names, *(path.name for path in folder.glob("libmkl*.so*") if names)}:
                if not os.path.lexists(environment / "lib" / name):
                    (environment / "lib" / name).symlink_to(folder / name)
            return True
    return False
