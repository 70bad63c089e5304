"""Creates a virtual environment on top of this interpreter, and runs pip or uv in it."""

import importlib.util
import os
import re
import shutil
import site
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Callable

NO_ANSWER = "the package index did not answer"


def find_uv() -> str | None:
    return shutil.which("uv", path=os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()]))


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
        """Installs files without their dependencies. Returns the causes of those that failed, by their names."""
        if not wheels:
            return {}
        if uv := find_uv():
            command = [uv, "pip", "install", "--python", self.python, "--compile-bytecode", "--offline", "--no-cache", "--no-config"]
        else:
            command = [*self.pip(), "--ignore-installed", "--no-warn-script-location", "--no-index"]
        return self.try_each(lambda paths: [*command, "--no-deps", "--", *paths], wheels)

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
        if len(items) == 1:
            found = re.search(r"^(?:ERROR|error): (?!Ignored )(.{1,120})", output, re.MULTILINE)
            return dict.fromkeys(items, found[1] if found else "the installer has refused it")
        pairs = list(items.items())
        return self.try_each(command_for, dict(pairs[::2])) | self.try_each(command_for, dict(pairs[1::2]))

    def run(self, command: list[str], cwd: str = "/") -> tuple[int, str]:
        # The installer holds the lock too, so that no other process builds in this folder until it has ended.
        done = subprocess.run(
            command, cwd=cwd, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, pass_fds=[self._lock], check=False
        )
        output = done.stdout.decode(errors="replace")
        print(output, file=sys.stderr, flush=True)
        if done.returncode < 0:
            os.kill(os.getpid(), -done.returncode)
        return done.returncode, output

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
