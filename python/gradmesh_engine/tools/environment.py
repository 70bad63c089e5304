"""Lists the packages of this interpreter, or builds a virtual environment on top of it. jobs/python/interpreter.ts runs this file.

It imports only the standard library, so that it starts quickly and also serves an interpreter without PyTorch.
"""

import json
import os
import re
import sys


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


def end_with_parent() -> None:
    """Kills this process group, and with it pip, when standard input closes."""
    import signal
    import threading

    def watch() -> None:
        while os.read(0, 1):
            pass
        os.killpg(0, signal.SIGKILL)

    threading.Thread(target=watch, daemon=True).start()


def install(cache: str, digest: str, requirements: str) -> str:
    """Returns the interpreter of the environment for a requirements file, and builds the environment if it is not complete."""
    import fcntl
    import hashlib

    # pip skips what this interpreter has, so an environment is valid only while those packages stay the same.
    identity = json.dumps([digest, sys.executable, sys.version, os.uname().machine, list_packages()], sort_keys=True)
    folder = os.path.join(cache, hashlib.sha256(identity.encode()).hexdigest()[:16])
    python, marker = os.path.join(folder, "bin", "python"), os.path.join(folder, "complete")
    os.makedirs(cache, mode=0o700, exist_ok=True)
    with open(f"{folder}.lock", "w") as lock:
        # The kernel releases the lock when its holder dies, and the next process then starts again.
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not os.path.exists(marker):
            reply(installs=True)
            build(folder, python, requirements, lock.fileno())
            open(marker, "w").close()
    return python


def build(folder: str, python: str, requirements: str, lock: int) -> None:
    import importlib.util
    import shutil
    import site
    import subprocess
    import sysconfig
    import venv

    venv.create(folder, clear=True, symlinks=True, with_pip=importlib.util.find_spec("pip") is None)
    # system_site_packages would show only the base interpreter's packages if this one is itself in a virtual environment.
    inherited = [path for path in sys.path if path in (site.getusersitepackages(), *site.getsitepackages())]
    scheme = "venv" if "venv" in sysconfig.get_scheme_names() else "posix_prefix"
    # The files are read in alphabetical order, and the environment's own packages must come first.
    with open(os.path.join(sysconfig.get_path("purelib", scheme, {"base": folder}), "zz_inherited.pth"), "w") as file:
        file.writelines(f"import site; site.addsitedir({path!a})\n" for path in inherited)
    # An editable package keeps using its sources, so they must outlive the job.
    sources = shutil.copytree(os.path.dirname(requirements), os.path.join(folder, "requirements"), symlinks=True)
    command = [python, "-m", "pip", "install", "--no-input", "--disable-pip-version-check", "-r", os.path.basename(requirements)]
    # pip holds the lock too, so that no other process builds in this folder until it has ended.
    code = subprocess.run(command, cwd=sources, stdin=subprocess.DEVNULL, stdout=sys.stderr, pass_fds=[lock], check=False).returncode
    if code == 0:
        return
    shutil.rmtree(folder)
    if code < 0:
        os.kill(os.getpid(), -code)
    sys.exit(1)


if __name__ == "__main__":
    if sys.argv[1] == "packages":
        reply(packages=list_packages())
    else:
        end_with_parent()
        reply(python=install(*sys.argv[2:]))
