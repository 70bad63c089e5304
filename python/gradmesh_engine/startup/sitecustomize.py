"""Runs at the start of each Python process of a job. It makes the stacks readable, and serves `mesh run` and `mesh python`."""

import contextlib
import importlib
import importlib.machinery
import importlib.util
import json
import os
import sys

# It holds the JSON of training/torchrun/worker/launch.ts.
VARIABLE = "GRADMESH_WRITES"
# script/process/launchers.py sets it for the child processes of an unchanged script.
LAUNCHER_VARIABLE = "GRADMESH_LAUNCHER"
# files/submitted_code.py sets it for all child processes of a script.
COPY_VARIABLE = "GRADMESH_PROJECT_COPY"
# cli/commands/python.ts sets it for the script of `mesh python`, and training/torchrun/worker/spread.ts under `--detach`.
SPREAD_VARIABLE = "GRADMESH_SPREAD"
# The script may import a copy of the package that pip has installed, which may be of another release.
PACKAGE = "_gradmesh_engine"
PR_SET_PDEATHSIG = 1


def add_package(package_folder: str) -> None:
    spec = importlib.machinery.ModuleSpec(PACKAGE, None, is_package=True)
    spec.submodule_search_locations = [package_folder]
    sys.modules[PACKAGE] = importlib.util.module_from_spec(spec)


def watch_script() -> None:
    settings = json.loads(os.environ[VARIABLE])
    module = importlib.import_module(f"{PACKAGE}.files.writes")
    writes = module.Writes(settings["journal"], settings["folders"], sys.argv[1:], notes_misses="starts" in settings)
    writes.install()
    if "starts" in settings:
        importlib.import_module(f"{PACKAGE}.compat.ranks").compare_files_at_start(settings["starts"], writes.earlier.end_start)
    if settings.get("is_trial"):
        writes.make_overlay().open(is_starting=False)
    # Python would not search the project's top folder, so that must not hide an installed package.
    sys.path.append(settings["folders"][0])
    if "barriers" in settings:
        share = importlib.import_module(f"{PACKAGE}.files.barriers").share_files_at_barriers
        after_import = importlib.import_module(f"{PACKAGE}.compat.writers").after_import
        after_import("torch.distributed.distributed_c10d", lambda c10d: share(c10d, writes, settings["barriers"]))
    if "releases" in settings and sys.hexversion >= 0x030A0000:
        importlib.import_module(f"{PACKAGE}.script.code.releases").compare_at_start(**settings["releases"])
    if "world" in settings:
        importlib.import_module(f"{PACKAGE}.compat.ranks").install(**settings["world"])


def restore_terminal_process(settings: "dict[str, object]") -> None:
    """Gives a script that `mesh python` has started the environment and the signals of plain Python."""
    os.environ.pop("PYTHONPATH")
    if "pythonPath" in settings:
        os.environ["PYTHONPATH"] = str(settings["pythonPath"])
    if not settings["hasOwnTunables"]:
        del os.environ["GLIBC_TUNABLES"]
    signal = importlib.import_module("signal")
    if settings["hasLauncher"]:
        # An older Node.js stays as the parent. The user knows only its process id, so killing that must kill the script.
        importlib.import_module("ctypes").CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        for name in ("NODE_CHANNEL_FD", "NODE_CHANNEL_SERIALIZATION_MODE", "GRADMESH_RELAUNCHER"):
            os.environ.pop(name, None)
    if settings["ignoresHangups"]:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)


def spread_script(text: str, is_on_node: bool) -> None:
    """Starts the job that computes rows for the script."""
    settings = json.loads(text)
    if not is_on_node:
        restore_terminal_process(settings)
    if sys.version_info < (3, 14):
        print("mesh: the script runs alone, because dividing its calls needs Python 3.14 or newer", file=sys.stderr)
        return
    # The link is not one of the script's programs, for which a job would copy files.
    with importlib.import_module(f"{PACKAGE}.files.audit").own_work():
        importlib.import_module(f"{PACKAGE}.spread.host.session").start_for_command(settings)


def main() -> None:
    folder = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [entry for entry in sys.path if entry != folder]
    spread_settings = os.environ.pop(SPREAD_VARIABLE, None)
    is_on_node = spread_settings is None or "isOnNode" in json.loads(spread_settings)
    # The script may start an older Python too.
    if is_on_node and sys.hexversion >= 0x03090000:
        add_package(os.path.dirname(folder))
        # A script must also run if its temporary folder is full.
        with contextlib.suppress(OSError):
            importlib.import_module(f"{PACKAGE}.startup.stacks").install()
        if VARIABLE in os.environ:
            watch_script()
        elif COPY_VARIABLE in os.environ:
            importlib.import_module(f"{PACKAGE}.files.submitted_code").redirect_child_process()
        if LAUNCHER_VARIABLE in os.environ:
            importlib.import_module(f"{PACKAGE}.compat.child_training").install(os.environ[LAUNCHER_VARIABLE])
    # This module hides the environment's own.
    hidden = importlib.machinery.PathFinder.find_spec("sitecustomize")
    if hidden is not None and hidden.loader is not None:
        sys.modules["sitecustomize"] = importlib.util.module_from_spec(hidden)
        hidden.loader.exec_module(sys.modules["sitecustomize"])
    # This comes last, so that no other import hook hides its own.
    if spread_settings is not None:
        if PACKAGE not in sys.modules:
            add_package(os.path.dirname(folder))
        spread_script(spread_settings, is_on_node)


main()
