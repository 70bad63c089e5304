"""Gives the code that a script has imported fingerprints that do not depend on the machine.

A release has its name and version, because hashing thousands of files would delay the start. One from a wheel's file also has a hash of
what its installer has recorded, because such a wheel is often built again under the same version. Every other module has a hash of its
source: that of an editable install, of a package from Git, or of any folder on the path.
"""

import base64
import contextlib
import functools
import hashlib
import importlib.machinery
import importlib.util
import itertools
import json
import os
import re
import sys
import traceback
import zipimport
from collections.abc import Sequence
from types import FunctionType, ModuleType

from ...user_code import is_user_file

# By the names of modules: `NAME VERSION` for a release, `NAME VERSION TAG#HASH` for a wheel, `#HASH` for a source, or `MISSING`.
Fingerprints = dict[str, str]
MISSING = "missing"

# These belong to Python, to PyTorch, whose version stands for them, to gradmesh, or to the way in which packages are installed.
_IGNORED = {
    *sys.stdlib_module_names,
    *("functorch", "torchgen"),
    *("gradmesh", "gradmesh_engine", "sitecustomize", "usercustomize", "apport_python_hook"),
    *("pip", "setuptools", "pkg_resources", "distutils", "wheel", "_distutils_hack", "_virtualenv"),
}
_IGNORED_PREFIXES = ("__", "_sysconfigdata", "_editable_impl")
# The part of a version after a plus sign names the build, such as that for CUDA.
_METADATA = re.compile(r"(.+?)-(\d[^-+]*)([-+].*)?\.(dist|egg)-info")
_MAX_NAMED = 4
# These packages only show or record results, or their releases differ in rounding and random numbers, as those of PyTorch do.
_HARMLESS = {
    *("torch", "torchvision", "torchaudio", "numpy", "scipy", "pandas", "PIL", "safetensors", "huggingface_hub", "typing_extensions"),
    *("tqdm", "rich", "loguru", "tabulate", "termcolor", "colorama", "matplotlib", "seaborn", "plotly", "psutil", "requests"),
    *("wandb", "tensorboard", "tensorboardX", "mlflow", "click", "typer", "fire", "yaml", "dotenv", "packaging"),
}


class Imports:
    """The imports of this process. As the last of Python's finders, it also learns which modules the user's code has sought in vain."""

    def __init__(self) -> None:
        self._found: Fingerprints = {}
        self._seen: set[str] = set()
        self._releases: set[str] = set()
        self.sought: set[str] = set()

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> None:
        if path is None and not _is_ignored(name):
            callers = (frame for frame, _ in traceback.walk_stack(sys._getframe(1)) if "importlib" not in frame.f_code.co_filename)
            if any(is_user_file(frame.f_code.co_filename) for frame in itertools.islice(callers, 1)):
                self.sought.add(name)

    def fingerprints(self) -> Fingerprints:
        """Examines each module only once, so that a later edit of its file does not count."""
        modules = sys.modules.copy()
        # A package comes before its modules.
        for name in sorted(modules.keys() - self._seen):
            self._seen.add(name)
            if not self._is_skipped(name) and (fingerprint := _fingerprint(name, _file_of(modules[name]))) is not None:
                self._found[name] = fingerprint
                if _is_release(fingerprint):
                    self._releases.add(name)
        return dict.fromkeys(self.sought - self._seen, MISSING) | self._found

    def look_up(self, name: str) -> str | None:
        """Returns the fingerprint that a module would have, without importing it, or None if this machine cannot tell."""
        spec = None
        # The name comes from another trainer, which may have made the module itself.
        with contextlib.suppress(ImportError, KeyError, ValueError):
            top, *inner = _with_parents(name)
            spec = importlib.util.find_spec(top)
            for part in inner:
                folders, spec = (None if spec is None else spec.submodule_search_locations), None
                spec = importlib.machinery.PathFinder.find_spec(part, list(folders or []))
        return None if spec is None or self._is_skipped(name) else _fingerprint(name, spec.origin)

    def _is_skipped(self, name: str) -> bool:
        top = name.partition(".")[0]
        return top in self._releases or _is_ignored(top) or not self._releases.isdisjoint(_with_parents(name))


def describe_differences(own: Fingerprints, reference: Fingerprints) -> str:
    """Lists the packages that differ, the most likely cause of another result first. The text is empty if none does."""
    names = [name for name in own if _differs(own[name], reference.get(name, own[name]))]
    used = _packages_of_script() if names else set()
    clauses: dict[str, str] = {}
    for name in sorted(names, key=lambda name: (name.partition(".")[0] not in used, _is_release(own[name]), name)):
        clauses.setdefault(name.partition(".")[0], _describe(name, own[name], reference[name]))
    listed = list(dict.fromkeys(clauses.values()))
    return ", ".join(listed[:_MAX_NAMED]) + (f", and {len(listed) - _MAX_NAMED} more differ" if len(listed) > _MAX_NAMED else "")


def computing_code(own: Fingerprints) -> Fingerprints:
    """Returns the part of some fingerprints on which the script's results may depend: what the user's code imports to compute them."""
    modules = [module for module in list(sys.modules.values()) if isinstance(file := _file_of(module), str) and is_user_file(file)]
    used = _packages_of_script().union(*map(_packages_of, modules)) - _HARMLESS
    return {name: fingerprint for name, fingerprint in own.items() if name.partition(".")[0] in used}


def as_released(own: Fingerprints, versions: dict[str, str]) -> Fingerprints:
    """Returns the fingerprints that the releases among `own` have on a machine with these `versions` of distributions."""
    packages = {name: fingerprint.split()[0] for name, fingerprint in own.items() if _is_release(fingerprint)}
    return {name: f"{package} {versions[package].partition('+')[0]}" for name, package in packages.items() if package in versions}


def _differs(own: str, reference: str) -> bool:
    """The hashes of two wheels count only if they have one tag. Others are builds for different platforms."""
    if _without_wheel(own) != _without_wheel(reference):
        return True
    return own != reference and own.partition("#")[0] == reference.partition("#")[0]


def _without_wheel(fingerprint: str) -> str:
    return " ".join(fingerprint.split()[:2])


def _describe(name: str, own: str, reference: str) -> str:
    own, reference = _without_wheel(own), _without_wheel(reference)
    if own == reference:
        return f"{own.split()[0]} has other code"
    if MISSING in (own, reference):
        return f"{name} is {'missing' if own == MISSING else 'extra'}"
    if not (_is_release(own) or _is_release(reference)):
        return f"{name} has other code"
    package = (own if _is_release(own) else reference).split()[0]
    found, wanted = (value.removeprefix(f"{package} ") if _is_release(value) else "a local copy" for value in (own, reference))
    return f"{package} is {found} instead of {wanted}"


def _packages_of_script() -> set[str]:
    return _packages_of(sys.modules["__main__"])


def _packages_of(module: ModuleType) -> set[str]:
    values = list(object.__getattribute__(module, "__dict__").values())
    modules = [object.__getattribute__(value, "__dict__").get("__name__") for value in values if issubclass(type(value), ModuleType)]
    origins = [getattr(value, "__module__", None) for value in values if issubclass(type(value), type | FunctionType)]
    return {str(name).partition(".")[0] for name in modules + origins}


def _is_release(fingerprint: str) -> bool:
    return " " in fingerprint


def _is_ignored(package: str) -> bool:
    return package in _IGNORED or package.startswith(_IGNORED_PREFIXES)


def _with_parents(name: str) -> list[str]:
    return list(itertools.accumulate(name.split("."), "{}.{}".format))


def _file_of(module: object) -> object:
    """Reading an attribute in the usual way would load a lazy module."""
    return object.__getattribute__(module, "__dict__").get("__file__") if issubclass(type(module), ModuleType) else None


def _fingerprint(name: str, file: object) -> str | None:
    if not isinstance(file, str):
        return None
    depth = name.count(".") + 1 + os.path.basename(file).startswith("__init__.")
    root, *inside = file.rsplit(os.sep, depth)
    release = _release_of(root, name, "/".join(inside))
    # Each machine may have compiled an extension itself.
    if release is not None or not file.endswith(".py"):
        return release
    source = _read(file)
    if source is None:
        with contextlib.suppress(OSError, zipimport.ZipImportError):
            source = zipimport.zipimporter(root).get_data(file)
    return None if source is None else "#" + hashlib.sha256(source.replace(b"\r\n", b"\n")).hexdigest()[:12]


def _release_of(root: str, module: str, path: str) -> str | None:
    """Returns the release that has installed a file in the folder `root`. importlib.metadata would take most of a second."""
    # A node installs a package when the script first imports it, which changes the folder's time.
    changed = os.stat(root).st_mtime_ns if os.path.isdir(root) else 0
    installed, name = _installed_in(root, changed), _normalized(module)
    if name not in installed:
        name = _owners_in(root, changed).get(path, "")
    if name not in installed:
        return None
    version, metadata = installed[name]
    return None if _is_from_source(metadata) else f"{name} {version}{_wheel_of(metadata)}"


@functools.cache
def _wheel_of(metadata: str) -> str:
    """Returns the end of the fingerprint of a release from a wheel's file, and nothing for any other."""
    origin = _read(os.path.join(metadata, "direct_url.json"))
    if origin is None or b'.whl"' not in origin:
        return ""
    rows = (_read(os.path.join(metadata, "RECORD")) or b"").decode(errors="replace").splitlines()
    hashes = []
    for path, recorded, _ in (row.rsplit(",", 2) for row in sorted(rows) if row.count(",") >= 2):
        if not path.startswith(("../", f"{os.path.basename(metadata)}/")) and "__pycache__/" not in path:
            hashes.append(recorded or _recorded_hash(os.path.join(metadata, "..", path)))
    tag = "-".join(json.loads(origin)["url"].removesuffix(".whl").split("-")[-3:])
    return f" {tag}#{hashlib.sha256(' '.join(hashes).encode()).hexdigest()[:12]}"


def _recorded_hash(path: str) -> str:
    """Returns the hash that a wheel should have recorded for a file."""
    return "sha256=" + base64.urlsafe_b64encode(hashlib.sha256(_read(path) or b"").digest()).decode().rstrip("=")


@functools.cache
def _installed_in(root: str, changed: int) -> dict[str, tuple[str, str]]:
    """Returns the version and the metadata folder of each distribution."""
    matches = filter(None, map(_METADATA.fullmatch, _entries_of(root)))
    return {_normalized(match[1]): (match[2], os.path.join(root, match[0])) for match in matches}


@functools.cache
def _owners_in(root: str, changed: int) -> dict[str, str]:
    """Returns the distribution of each package whose name differs from that one's, as `yaml` does from `pyyaml`, by its file."""
    named = {_normalized(entry.removesuffix(".py")) for entry in _entries_of(root)}
    owners: dict[str, str] = {}
    for name, (_, metadata) in _installed_in(root, changed).items():
        if name not in named:
            record = (_read(os.path.join(metadata, "RECORD")) or b"").decode(errors="replace")
            paths = (line.partition(",")[0] for line in record.splitlines())
            owners |= {path: name for path in paths if path.endswith("/__init__.py") or "/" not in path}
    return owners


@functools.cache
def _is_from_source(metadata: str) -> bool:
    """The version of such a package rarely changes with its code. Conda builds all of its releases from folders."""
    origin = _read(os.path.join(metadata, "direct_url.json"))
    return origin is not None and b'.whl"' not in origin and (_read(os.path.join(metadata, "INSTALLER")) or b"").strip() != b"conda"


def _normalized(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def _entries_of(folder: str) -> list[str]:
    try:
        return sorted(os.listdir(folder))
    except OSError:
        return []


def _read(path: str) -> bytes | None:
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError:
        return None
