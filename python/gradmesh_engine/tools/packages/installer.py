"""Creates a virtual environment on top of this interpreter, and runs pip or uv in it."""

import contextlib
import ctypes
import importlib.util
import json
import os
import re
import shutil
import site
import subprocess
import sys
import sysconfig
import venv
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .distributions import CONDA_MARK, describe_all, installed_packages, record_of
from .formats import normalized, read
from .libraries import is_library, lack_of_glibc, lend_libraries

NO_ANSWER = "the package index did not answer"
NOT_FOUND = "the package index has no wheel of it for this node"


def find_uv() -> str | None:
    return shutil.which("uv", path=os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()]))


def write_json(path: Path, value: object) -> None:
    """A reader sees either the old file or the new one."""
    partial = path.with_suffix(f".{os.getpid()}")
    partial.write_text(json.dumps(value))
    partial.replace(path)


class Installer:
    """Changes the environment in `folder`, whose `lock` is an open descriptor."""

    def __init__(self, folder: str, lock: int) -> None:
        self.folder = folder
        self.python = os.path.join(folder, "bin", "python")
        scheme = "venv" if "venv" in sysconfig.get_scheme_names() else "posix_prefix"
        self.site = sysconfig.get_path("purelib", scheme, {"base": folder})
        self._lock = lock

    def create(self) -> None:
        venv.create(self.folder, symlinks=True)
        # system_site_packages would show only the base interpreter's packages if this one is itself in a virtual environment.
        inherited = [path for path in sys.path if path in (site.getusersitepackages(), *site.getsitepackages())]
        # The files are read in alphabetical order, and the environment's own packages must come first.
        self.write("zz_inherited.pth", "".join(f"import site; site.addsitedir({path!a})\n" for path in inherited))
        # Without the settings of the node's environment, pip would ask PyPI in place of the node's index.
        os.symlink(os.path.join(sys.prefix, "pip.conf"), os.path.join(self.folder, "pip.conf"))

    def pip(self, command: str = "install") -> list[str]:
        """Returns the start of a command of pip. It adds pip to an environment that has none."""
        if importlib.util.find_spec("pip") is None and not os.path.isdir(os.path.join(self.site, "pip")):
            code, _ = self.run([self.python, "-m", "ensurepip"])
            if code != 0 and (uv := find_uv()):
                self.run([uv, "pip", "install", "--python", self.python, "pip"])
        return [self.python, "-m", "pip", command, "--no-input", "--disable-pip-version-check"]

    def install_wheels(self, wheels: dict[str, str]) -> dict[str, str]:
        """Installs the wheels that other nodes have packed, without their dependencies. Returns why any has failed, by its name."""
        if not wheels:
            return {}
        for path in wheels.values():
            with zipfile.ZipFile(path) as wheel:
                # An installer must not write through a link to one of the node's own files.
                for link in filter(os.path.islink, (os.path.join(self.site, name) for name in wheel.namelist() if ".." not in name)):
                    os.remove(link)
        if uv := find_uv():
            command = [uv, "pip", "install", "--python", self.python, "--compile-bytecode", "--offline", "--no-cache", "--no-config"]
        else:
            command = [*self.pip(), "--ignore-installed", "--no-warn-script-location", "--no-index"]
        failed = self.try_each(lambda paths: [*command, "--no-deps", "--", *paths], wheels)
        for name in wheels.keys() - failed.keys():
            (metadata,) = self._metadata_of(name)
            # The installer has recorded the packed wheel in place of the package's own origin.
            (metadata / "direct_url.json").unlink(missing_ok=True)
            with contextlib.suppress(FileNotFoundError):
                (metadata / "origin.json").replace(metadata / "direct_url.json")
            # The installer has checked a manylinux tag. That of conda's builds and of your own says nothing of glibc.
            files = [] if "manylinux" in os.path.basename(wheels[name]) else [row[0] for row in record_of(metadata)]
            if cause := lack_of_glibc(Path(self.site, file) for file in files if is_library(file)):
                failed[name] = cause
            elif not lend_libraries(read(metadata / CONDA_MARK).split(), Path(self.folder)):
                failed[name] = "conda's build of it needs MKL, which this node lacks"
            if name in failed:
                self.uninstall(name)
        return failed

    def uninstall(self, name: str) -> None:
        """Removes a package's modules. The libraries that it has brought along stay, because others may use them."""
        site = Path(self.site)
        for metadata in self._metadata_of(name):
            paths = [Path(row[0]) for row in record_of(metadata) if not row[0].startswith(("../", "/"))]
            for path in paths:
                (site / path).unlink(missing_ok=True)
            shutil.rmtree(metadata)
            # Python would import an empty folder as a namespace package.
            for folder in sorted({parent for path in paths for parent in path.parents[:-1]}, reverse=True):
                shutil.rmtree(site / folder / "__pycache__", ignore_errors=True)
                with contextlib.suppress(OSError):
                    (site / folder).rmdir()

    def packages(self) -> dict[str, dict[str, Any]]:
        """Returns the distributions that have been installed into the environment, by their names."""
        return {package["name"]: package for package in describe_all([Path(self.site)])}

    def versions(self) -> dict[str, str]:
        """Returns the versions that the environment's Python finds, including the node's own."""
        return {package["name"]: package["version"] for package in [*installed_packages(), *self.packages().values()]}

    def _metadata_of(self, name: str) -> list[Path]:
        return [path for path in Path(self.site).glob("*.dist-info") if normalized(path.name.partition("-")[0]) == name]

    def try_each(self, command_for: Callable[[list[str]], list[str]], items: dict[str, str]) -> dict[str, str]:
        """Runs a command on all items, and returns the causes of those that failed. An installer gives up at the first of them."""
        if not items:
            return {}
        code, output = self.run(command_for(list(items.values())))
        if code == 0:
            return {}
        if re.search("No space left on device|Disk quota exceeded", output):
            sys.exit(1)
        if "WARNING: Retrying" in output:
            return dict.fromkeys(items, NO_ANSWER)
        pairs = list(items.items())
        lacking = re.search(r"No matching distribution found for ([\w.-]+)", output)
        if lacking and (name := normalized(lacking[1])) in items:
            # Those before it come last, so that the next attempt fails before it downloads them again.
            index = list(items).index(name)
            return {name: NOT_FOUND} | self.try_each(command_for, dict([*pairs[index + 1 :], *pairs[:index]]))
        if len(items) == 1:
            found = re.search(r"^(?:ERROR|error): (?!Ignored )(.{1,120})", output, re.MULTILINE)
            return dict.fromkeys(items, found[1] if found else "the installer has refused it")
        return self.try_each(command_for, dict(pairs[::2])) | self.try_each(command_for, dict(pairs[1::2]))

    def run(self, command: list[str], cwd: str = "/") -> tuple[int, str]:
        # The installer holds the lock too, so that no other process builds in this folder until it has ended.
        done = subprocess.run(
            command, cwd=cwd, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, pass_fds=[self._lock], check=False
        )
        output = done.stdout.decode(errors="replace")
        # The parent may have ended with its job.
        with contextlib.suppress(OSError):
            os.write(2, done.stdout)
        if done.returncode < 0:
            os.kill(os.getpid(), -done.returncode)
        return done.returncode, output

    def flush(self) -> None:
        """Writes the file system of the environment to its disk, which is much faster than a call for each of many thousand files."""
        if sys.platform != "linux":
            return os.sync()
        descriptor = os.open(self.folder, os.O_RDONLY)
        ctypes.CDLL(None).syncfs(descriptor)
        os.close(descriptor)

    def count_bytes(self, about: dict[str, object] | None = None) -> None:
        """Writes the file `complete`, with the environment's size."""
        marker = Path(self.folder, "complete")
        size = sum(os.lstat(os.path.join(parent, name)).st_size for parent, _, names in os.walk(self.folder) for name in names)
        write_json(marker, {**(json.loads(marker.read_text()) if about is None else about), "bytes": size})

    def write(self, name: str, text: str) -> None:
        """Writes a file next to the packages."""
        with open(os.path.join(self.site, name), "w") as file:
            file.write(text)

    def from_lines(self, lines: list[str], folder: str | None = None) -> list[str]:
        """Returns pip's arguments for a requirements file. Only there does `--index-url` replace all of the node's indexes."""
        path = os.path.join(folder or self.folder, ".lines.txt")
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w", encoding="utf-8") as file:
            file.writelines(f"{line}\n" for line in lines)
        return ["-r", path]
