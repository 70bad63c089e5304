"""Builds and removes virtual environments on top of this interpreter.

An environment is a folder of the cache, with a lock file next to it. It counts only once it has the file `complete`, whose time is that
of its last use. That file holds a JSON object with the environment's `bytes`, the time at which it was `built`, the packages that
`failed`, and those to which a requirements file has `resolved`. Releases up to 0.7.0 left it empty.
"""

import ctypes
import fcntl
import hashlib
import json
import os
import shutil
import sys
import time
from typing import Any

from .indexes import install_packages
from .installer import Installer
from .parent import Parent
from .requirements import install_requirements
from .sources import link_sources
from .versions import list_packages

# An attempt that has installed nothing is repeated after this long.
RETRY_SECONDS = 120
# Releases up to 0.8.0 did not check where a package came from, so their environments are not used again.
FORMAT = 2


def provide(cache: str, digest: str) -> dict[str, Any]:
    """Returns the environment of a digest. If that is not complete, it asks the parent for a recipe and builds it."""
    parent = Parent()
    # pip skips what this interpreter has, so an environment is valid only while those packages stay the same.
    identity = json.dumps([FORMAT, digest, sys.executable, sys.version, os.uname().machine, list_packages()], sort_keys=True)
    folder = os.path.join(cache, hashlib.sha256(identity.encode()).hexdigest()[:16])
    marker = os.path.join(folder, "complete")
    os.makedirs(cache, mode=0o700, exist_ok=True)
    with open(f"{folder}.lock", "w") as lock:
        # The kernel releases the lock when its holder dies, and the next process then starts again.
        fcntl.flock(lock, fcntl.LOCK_EX)
        about = read_marker(marker)
        if about is None or (about.get("isEmpty") and time.time() - about["built"] > RETRY_SECONDS):
            shutil.rmtree(folder, ignore_errors=True)
            recipe = parent.ask("recipe")
            try:
                about = {**build(Installer(folder, lock.fileno()), recipe), "built": time.time()}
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
    return {"failed": {}, "resolved": [], **about, "python": os.path.join(folder, "bin", "python"), "isRecent": is_recent}


def build(installer: Installer, recipe: dict[str, Any]) -> dict[str, Any]:
    """Follows a `Recipe` of jobs/python/interpreter.ts, and returns what the marker says about the packages."""
    installer.create()
    if "packages" in recipe:
        failed = install_packages(installer, recipe)
        return {"failed": failed, "isEmpty": len(failed) == len(recipe["packages"])}
    # An editable package keeps using its sources, so they must outlive the job.
    files = shutil.copytree(recipe["files"], os.path.join(installer.folder, "requirements"), symlinks=True)
    if "sources" in recipe:
        link_sources(installer, files, recipe["sources"])
        return {}
    return install_requirements(installer, files, recipe["requirements"], recipe["kept"])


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
    if sys.platform != "linux":
        return os.sync()
    descriptor = os.open(folder, os.O_RDONLY)
    ctypes.CDLL(None).syncfs(descriptor)
    os.close(descriptor)


def remove(folder: str, used_before: str) -> bool:
    """Removes an environment, unless it is being built or has been used since a time in seconds. Returns whether it has."""
    marker = os.path.join(folder, "complete")
    with open(f"{folder}.lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        if os.path.exists(marker):
            if os.path.getmtime(marker) >= float(used_before):
                return False
            os.remove(marker)
        shutil.rmtree(folder)
    return True
