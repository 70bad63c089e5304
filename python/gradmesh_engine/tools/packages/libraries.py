"""Finds out which shared libraries a compiled package loads, and which glibc it needs."""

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
    entries, strings = _dynamic_section(path)
    return [strings[value : strings.find(b"\0", value)].decode() for entry, value in entries if entry == _NEEDED_ENTRY]


def glibc_needed_by(libraries: Iterable[Path]) -> str | None:
    """Returns the oldest version of glibc that can load all of some libraries, or None if they name no version."""
    versions = [found.decode() for path in libraries for found in re.findall(rb"GLIBC_(\d+\.\d+)[.\0]", _dynamic_section(path)[1])]
    return max(versions, key=_numbers_of, default=None)


def own_glibc() -> str | None:
    with contextlib.suppress(OSError, ValueError):
        return (os.confstr("CS_GNU_LIBC_VERSION") or "").removeprefix("glibc ") or None
    return None


def lack_of_glibc(libraries: Iterable[Path]) -> str | None:
    """Returns why this machine's glibc cannot load some libraries, or None if it can."""
    needed, own = glibc_needed_by(libraries), own_glibc()
    if needed is None or own is None or _numbers_of(needed) <= _numbers_of(own):
        return None
    return f"its build needs glibc {needed} instead of this node's {own}"


def _numbers_of(version: str) -> list[int]:
    return list(map(int, re.findall(r"\d+", version)))


def _dynamic_section(path: Path) -> tuple[list[tuple[int, int]], bytes]:
    """Returns the entries of an ELF file's dynamic section, and the table with the names of its libraries, symbols and versions."""
    with (
        contextlib.suppress(OSError, ValueError, struct.error, IndexError),
        open(path, "rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content,
    ):
        if content[:6] != b"\x7fELF\x02\x01":
            return [], b""
        table, count = struct.unpack_from("<Q12xH", content, 40)
        sections = list(_SECTION_HEADER.iter_unpack(content[table : table + count * _SECTION_HEADER.size]))
        for kind, offset, size, strings in sections:
            if kind == _DYNAMIC_SECTION:
                _, start, length, _ = sections[strings]
                return list(struct.iter_unpack("<qQ", content[offset : offset + size])), content[start : start + length]
    return [], b""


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
