"""Lists the packages of this interpreter, and builds and removes virtual environments on top of it. jobs/python/interpreter.ts runs it.

It imports only the standard library, so that it starts quickly and also serves an interpreter without PyTorch.

An environment is a folder of the cache, with a lock file next to it. It counts only once it has the file `complete`, whose time is that
of its last use. That file holds a JSON object with the environment's `bytes`, the time at which it was `built`, and the packages that
`failed`. Releases up to 0.7.0 left it empty.
"""

import json
import os
import re
import sys
from collections.abc import Callable
from typing import Any

# An attempt that has installed nothing is repeated after this long.
RETRY_SECONDS = 120

# It comes before the node's packages, but after the script's folder, like the editable installs that it stands for.
FINDER = """import importlib.machinery, importlib.util, os, sys

MODULES = {modules!a}


class Finder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name not in MODULES:
            return None
        site = os.path.dirname(__file__)
        earlier = importlib.machinery.PathFinder.find_spec(name, sys.path[: sys.path.index(site)] if site in sys.path else [])
        return None if earlier and earlier.origin else importlib.util.spec_from_file_location(name, MODULES[name])


sys.meta_path.insert(0, Finder)
"""


def reply(**fields: object) -> None:
    print("gradmesh", json.dumps(fields), flush=True)


def list_packages() -> dict[str, str]:
    """Reads the versions from the names of the metadata folders, which is much faster than importlib.metadata."""
    packages = {"python": f"{sys.version_info.major}.{sys.version_info.minor}"}
    for folder in filter(os.path.isdir, sys.path):
        for entry in sorted(os.listdir(folder)):
            if match := re.fullmatch(r"(.+?)-(\d[^-]*)(-.*)?\.(dist|egg)-info", entry):
                packages.setdefault(re.sub(r"[-_.]+", "-", match[1]).lower(), match[2])
    return packages


def listen_to_parent() -> Callable[[], Any]:
    """Returns a function that waits for a line of JSON. When standard input closes, this process group is killed, and pip with it."""
    import queue
    import signal
    import threading

    lines: queue.SimpleQueue[bytes] = queue.SimpleQueue()

    def watch() -> None:
        line = b""
        while chunk := os.read(0, 65536):
            line += chunk
            if line.endswith(b"\n"):
                lines.put(line)
        os.killpg(0, signal.SIGKILL)

    threading.Thread(target=watch, daemon=True).start()
    return lambda: json.loads(lines.get())


def provide(cache: str, digest: str) -> None:
    """Replies with the environment of a digest. If that is not complete, it asks the parent for a recipe and builds it."""
    import fcntl
    import hashlib
    import shutil
    import time

    receive = listen_to_parent()
    # pip skips what this interpreter has, so an environment is valid only while those packages stay the same.
    identity = json.dumps([digest, sys.executable, sys.version, os.uname().machine, list_packages()], sort_keys=True)
    folder = os.path.join(cache, hashlib.sha256(identity.encode()).hexdigest()[:16])
    marker = os.path.join(folder, "complete")
    os.makedirs(cache, mode=0o700, exist_ok=True)
    with open(f"{folder}.lock", "w") as lock:
        # The kernel releases the lock when its holder dies, and the next process then starts again.
        fcntl.flock(lock, fcntl.LOCK_EX)
        about = read_marker(marker)
        if about is None or (about.get("isEmpty") and time.time() - about["built"] > RETRY_SECONDS):
            shutil.rmtree(folder, ignore_errors=True)
            reply(installs=True)
            recipe = receive()
            try:
                about = {**Builder(folder, lock.fileno()).build(recipe), "built": time.time()}
            except BaseException:
                shutil.rmtree(folder, ignore_errors=True)
                raise
            # After a power cut, the marker must not exist without the files.
            flush(folder)
        if "bytes" not in about:
            about["bytes"] = sum(os.lstat(path).st_size for path in files_in(folder))
            with open(f"{marker}.new", "w") as file:
                json.dump(about, file)
            os.replace(f"{marker}.new", marker)
        os.utime(marker)
    is_recent = time.time() - about.get("built", 0) <= RETRY_SECONDS
    reply(python=os.path.join(folder, "bin", "python"), failed=about.get("failed", {}), isRecent=is_recent)


def read_marker(path: str) -> dict[str, Any] | None:
    try:
        with open(path) as file:
            return dict(json.loads(file.read() or "{}"))
    except (FileNotFoundError, ValueError):
        return None


def files_in(folder: str) -> list[str]:
    return [os.path.join(parent, name) for parent, _, names in os.walk(folder) for name in names]


def flush(folder: str) -> None:
    """Writes the file system of a folder to its disk, which is much faster than a call for each of many thousand files."""
    import ctypes

    if sys.platform != "linux":
        return os.sync()
    descriptor = os.open(folder, os.O_RDONLY)
    ctypes.CDLL(None).syncfs(descriptor)
    os.close(descriptor)


def remove(folder: str, used_before: str) -> None:
    """Removes an environment, unless it is being built or has been used since a time in seconds."""
    import fcntl
    import shutil

    marker = os.path.join(folder, "complete")
    with open(f"{folder}.lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return
        if os.path.exists(marker):
            if os.path.getmtime(marker) >= float(used_before):
                return
            os.remove(marker)
        shutil.rmtree(folder)
    reply(isRemoved=True)


class Builder:
    """Fills a virtual environment from a `Recipe` of jobs/python/interpreter.ts."""

    def __init__(self, folder: str, lock: int) -> None:
        import importlib.util
        import shutil
        import sysconfig

        self.folder, self.lock, self.python = folder, lock, os.path.join(folder, "bin", "python")
        scheme = "venv" if "venv" in sysconfig.get_scheme_names() else "posix_prefix"
        self.site = sysconfig.get_path("purelib", scheme, {"base": folder})
        self.has_pip = importlib.util.find_spec("pip") is not None
        self.uv = shutil.which("uv", path=os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()]))

    def build(self, recipe: dict[str, Any]) -> dict[str, Any]:
        """Returns what the marker says about the packages."""
        import shutil
        import site
        import venv

        needs_pip = "requirements" in recipe or ("packages" in recipe and self.uv is None)
        venv.create(self.folder, symlinks=True, with_pip=needs_pip and not self.has_pip)
        # system_site_packages would show only the base interpreter's packages if this one is itself in a virtual environment.
        inherited = [path for path in sys.path if path in (site.getusersitepackages(), *site.getsitepackages())]
        # The files are read in alphabetical order, and the environment's own packages must come first.
        self.write("zz_inherited.pth", "".join(f"import site; site.addsitedir({path!a})\n" for path in inherited))
        if "packages" in recipe:
            failed = self.install_packages(recipe["packages"])
            return {"failed": failed, "isEmpty": len(failed) == len(recipe["packages"])}
        # An editable package keeps using its sources, so they must outlive the job.
        files = shutil.copytree(recipe["files"], os.path.join(self.folder, "requirements"), symlinks=True)
        if "sources" in recipe:
            self.link_sources(files, recipe["sources"])
        else:
            self.install_requirements(files, recipe["requirements"], recipe["kept"])
        return {}

    def install_requirements(self, files: str, name: str, kept: list[str]) -> None:
        """uv does not serve here, because it would not see the node's packages and would install PyTorch again."""
        constraints = os.path.join(self.folder, "constraints.txt")
        with open(constraints, "w") as file:
            file.writelines(f"{package}==={version}\n" for package, version in list_packages().items() if package in kept)
        code, _ = self.run([*self.pip(), "-r", name, "-c", constraints], cwd=files)
        if code != 0:
            sys.exit(1)

    def install_packages(self, packages: list[dict[str, str]]) -> dict[str, str]:
        """Installs each package from its `wheel`, or else by its `pin`. Returns the causes of those that failed, by their names."""
        import glob

        exactly = [*self.pip(), "--no-deps", "--ignore-installed", "--no-warn-script-location"]
        uv = [self.uv or "", "pip", "install", "--python", self.python, "--no-deps", "--compile-bytecode"]
        from_files = [*uv, "--offline", "--no-cache", "--no-config"] if self.uv else [*exactly, "--no-index"]
        # uv does not read pip's configuration, which may name the node's own index.
        from_index = uv if self.uv and not self.has_pip else [*exactly, "--retries", "1"]
        failed = {package["name"]: "no node can send it" for package in packages}
        for key, command in ("wheel", from_files), ("pin", [*from_index, "--only-binary", ":all:"]):
            chosen = {package["name"]: package[key] for package in packages if key in package and package["name"] in failed}
            failed = {name: cause for name, cause in failed.items() if name not in chosen} | self.install_each(command, chosen)
        for path in glob.glob(os.path.join(glob.escape(self.site), "*.dist-info", "origin.json")):
            # A package from Git or from a folder must still be compared by its code.
            os.replace(path, os.path.join(os.path.dirname(path), "direct_url.json"))
        return failed

    def install_each(self, command: list[str], items: dict[str, str]) -> dict[str, str]:
        """An installer gives up at the first package that it cannot find, so a list that fails is halved."""
        if not items:
            return {}
        code, output = self.run([*command, "--", *items.values()])
        if code == 0:
            return {}
        if re.search("No space left on device|Disk quota exceeded", output):
            sys.exit(1)
        if re.search("WARNING: Retrying|error sending request", output):
            return dict.fromkeys(items, "no node can send it, and the package index did not answer")
        if len(items) == 1:
            found = re.search(r"^(?:ERROR|error): (?!Ignored )(.{1,120})", output, re.MULTILINE)
            return dict.fromkeys(items, found[1] if found else "the installer has refused it")
        pairs = list(items.items())
        return self.install_each(command, dict(pairs[::2])) | self.install_each(command, dict(pairs[1::2]))

    def link_sources(self, files: str, sources: list[dict[str, Any]]) -> None:
        """Makes the copies of editable packages importable without building them, which would need an index."""
        import compileall
        import importlib.metadata
        import shutil

        modules = {name: os.path.join(files, path) for source in sources for name, path in source["modules"].items()}
        self.write("__gradmesh_sources.py", FINDER.format(modules=modules))
        roots = "".join(f"{os.path.join(files, root)}\n" for source in sources for root in source["roots"])
        self.write("zzz_sources.pth", f"import __gradmesh_sources\n{roots}")
        for metadata in (source["metadata"] for source in sources if "metadata" in source):
            copy = shutil.copytree(os.path.join(files, metadata), os.path.join(self.site, os.path.basename(metadata)))
            for command in importlib.metadata.Distribution.at(copy).entry_points.select(group="console_scripts"):
                path = os.path.join(self.folder, "bin", os.path.basename(command.name))
                load = f"importlib.metadata.EntryPoint('', {command.value!a}, '').load()"
                with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o755), "w") as file:
                    file.write(f"#!{self.python}\nimport importlib.metadata, sys\nsys.exit({load}())\n")
        for path in modules.values():
            # A file with a syntax error is reported when the script imports it.
            if os.path.basename(path) == "__init__.py":
                compileall.compile_dir(os.path.dirname(path), quiet=2)

    def pip(self) -> list[str]:
        return [self.python, "-m", "pip", "install", "--no-input", "--disable-pip-version-check"]

    def run(self, command: list[str], cwd: str = "/") -> tuple[int, str]:
        import subprocess

        # The installer holds the lock too, so that no other process builds in this folder until it has ended.
        done = subprocess.run(
            command, cwd=cwd, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, pass_fds=[self.lock], check=False
        )
        output = done.stdout.decode(errors="replace")
        print(output, file=sys.stderr, flush=True)
        if done.returncode < 0:
            os.kill(os.getpid(), -done.returncode)
        return done.returncode, output

    def write(self, name: str, text: str) -> None:
        with open(os.path.join(self.site, name), "w") as file:
            file.write(text)


if __name__ == "__main__":
    if sys.argv[1] == "packages":
        reply(packages=list_packages())
    elif sys.argv[1] == "remove":
        remove(*sys.argv[2:])
    else:
        provide(*sys.argv[2:])
