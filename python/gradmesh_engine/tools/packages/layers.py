"""Builds and removes virtual environments on top of this interpreter.

An environment is a folder of the cache, with a lock file next to it. It counts only once it has the file `complete`, whose time is that
of its last use. That file holds a JSON object with the environment's `bytes`, the packages to which a requirements file has
`resolved`, and those of its packages that have `failed`.
"""

import contextlib
import fcntl
import glob
import hashlib
import json
import os
import shutil
import sys
from pathlib import Path
from typing import Any

from .deferred import defer_packages
from .formats import read
from .installer import Installer
from .parent import Parent
from .requirements import install_requirements
from .sources import link_sources
from .versions import list_packages

# An environment of another format is built again.
FORMAT = 2


def provide(cache: str, digest: str) -> dict[str, Any]:
    """Returns the environment of a digest. If that is not complete, it asks the parent for a recipe and builds it."""
    parent = Parent()
    # An environment adds only what this interpreter lacks, so it is valid only while those packages stay the same.
    packages = None if digest.startswith("sources ") else list_packages()
    identity = json.dumps([FORMAT, digest, sys.executable, sys.version, os.uname().machine, packages], sort_keys=True)
    folder = os.path.join(cache, hashlib.sha256(identity.encode()).hexdigest()[:16])
    marker = Path(folder, "complete")
    os.makedirs(cache, mode=0o700, exist_ok=True)
    with open(f"{folder}.lock", "w") as lock:
        # The kernel releases the lock when its holder dies, and the next process then starts again.
        fcntl.flock(lock, fcntl.LOCK_EX)
        installer = Installer(folder, lock.fileno())
        if not read(marker):
            shutil.rmtree(folder, ignore_errors=True)
            recipe = parent.ask("recipe")
            # If the job ends meanwhile, the next one finds the environment.
            parent.is_needed = False
            try:
                about = build(installer, recipe)
            except BaseException:
                shutil.rmtree(folder, ignore_errors=True)
                raise
            # After a power cut, the marker must not exist without the files.
            installer.flush()
            installer.count_bytes(about)
        os.utime(marker)
        return {"failed": {}, "resolved": [], **json.loads(read(marker)), "python": installer.python}


def build(installer: Installer, recipe: dict[str, Any]) -> dict[str, Any]:
    """Follows a `Recipe` of jobs/python/interpreter.ts, and returns what the marker says about the packages."""
    installer.create()
    if "plan" in recipe:
        defer_packages(installer, recipe["plan"], recipe["files"])
        return {}
    # An editable package keeps using its sources, so they must outlive the job.
    files = shutil.copytree(recipe["files"], os.path.join(installer.folder, "requirements"), symlinks=True)
    if "sources" in recipe:
        link_sources(installer, files, recipe["sources"])
        return {}
    return install_requirements(installer, files, recipe["requirements"], recipe["keepsTorch"])


def remove(folder: str, used_before: str) -> bool:
    """Removes an environment, unless it is being built or has been used since a time in seconds. Returns whether it has."""
    marker = os.path.join(folder, "complete")
    with contextlib.ExitStack() as locks:
        try:
            for path in f"{folder}.lock", *glob.glob(os.path.join(glob.escape(folder), "deferred/lock")):
                fcntl.flock(locks.enter_context(open(path, "a")), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        if os.path.exists(marker):
            if os.path.getmtime(marker) >= float(used_before):
                return False
            os.remove(marker)
        shutil.rmtree(folder)
    return True
