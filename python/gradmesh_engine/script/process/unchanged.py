"""Runs a script that does not import gradmesh: its Trainer is adapted, and any other loop is stopped within its first steps."""

import ast
import contextlib
import functools
import inspect
import linecache
import os
import re
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any, Protocol

from torch.optim.optimizer import register_optimizer_step_pre_hook

from ...compat import adapting, surface
from ...compat.writers import after_import
from ...errors import UsageError, logger
from ...node.settings import Settings
from ...user_code import is_user_file
from ...wording import address_unchanged_script, other_commands
from .launchers import ChildTrainings
from .updates import watching_updates

_FRAMEWORKS = {"transformers", "lightning", "pytorch_lightning"}
_TRAINER_MODULES = ("transformers.trainer", *adapting.LIGHTNING_NAMES)
_LIBRARIES = {*_FRAMEWORKS, "lightning_fabric", "torch", "accelerate"}
_IMPORT = re.compile(rb"^[ \t]*(from +|import +([\w. ]+, *)*)gradmesh\b", re.MULTILINE)
_ATTACHES = re.compile(rb"\b(attach|hf|TrainerMixin|Strategy|Accelerator)\b")
_PORT = (
    "call job = gradmesh.attach(model, optimizer), loop over job.epochs(n), job.steps(loader) and each step's batches, "
    "and step the optimizer after that inner loop (docs/train/attach.md)"
)


class Adapters(Protocol):
    """The engine's entry point passes gradmesh/_unchanged.py as this, so that the engine imports no adapter."""

    def adapted_trainer_class(self, kind: type, /) -> type: ...

    def with_strategy(self, given: dict[str, Any], /) -> dict[str, Any]: ...


def adapt_frameworks(current: Callable[[], UnchangedScript]) -> None:
    """Patches the frameworks when the script imports them. The patches ask for the script only when it uses them."""
    adapting.before_hf_arguments(lambda arguments: current().check_hf_arguments(arguments))
    adapting.choose_hf_class(lambda kind: current().hf_class(kind))
    adapting.change_lightning_arguments(lambda given, changed: current().lightning_arguments(given, changed))


class UnchangedScript:
    """Decides what the patches of the frameworks do. A script that uses gradmesh itself gets only warnings.

    Args:
        fail: Ends the job with an error, which the script must not be able to catch.
    """

    def __init__(self, settings: Settings, adapters: Adapters, fail: Callable[[BaseException], None]) -> None:
        self._settings = settings
        self._adapters = adapters
        self._fail = fail
        self._pid = os.getpid()
        self._hook = register_optimizer_step_pre_hook(self._before_optimizer_step)
        self._has_warned = False
        self._loaded: list[Path] = []
        self._children = ChildTrainings(settings.source) if _may_be_launcher(settings) else None
        self._watching = contextlib.ExitStack()
        if settings.adapts and not _names_trainer(settings):
            self._watching.enter_context(watching_updates(self._on_update_by_hand))
        if not settings.file.startswith("-x "):
            for module in _TRAINER_MODULES:
                after_import(module, lambda _module: self.check_children())

    def allow_steps(self) -> None:
        """Runs when the script or an adapter has attached."""
        self._hook.remove()
        self._watching.close()
        self.check_children()

    def check_children(self) -> None:
        """Ends the job if a child process has begun to train, whatever the script has made of its exit code."""
        refusal = None if self._children is None else self._children.close()
        if refusal is not None:
            self._fail(refusal)

    def _is_unchanged(self) -> bool:
        """An installed package may use gradmesh although the project does not."""
        values = (value for frame in _script_frames() for value in list(frame.f_globals.values()))
        package = sys.modules.get("gradmesh")
        uses_gradmesh = package is not None and any(value is package or value is package.attach for value in values)
        return self._settings.adapts and not uses_gradmesh and not self._loaded_importers()

    def check_hf_arguments(self, arguments: Any) -> None:
        """Transformers would first ask the user to install DeepSpeed."""
        if self._is_unchanged():
            surface.HF_ARGUMENTS.refuse(name for name in ("deepspeed", "fsdp") if getattr(arguments, name, None))

    def hf_class(self, kind: type) -> type:
        if not self._is_unchanged():
            return kind
        address_unchanged_script()
        return self._adapters.adapted_trainer_class(kind)

    def lightning_arguments(self, given: dict[str, Any], changed: list[str]) -> dict[str, Any]:
        surface.LIGHTNING_ARGUMENTS.warn_of_unknown(changed)
        if not self._is_unchanged():
            return given
        address_unchanged_script()
        return self._adapters.with_strategy(given)

    def _before_optimizer_step(self, *_: Any) -> None:
        if os.getpid() != self._pid or self._has_warned:
            return
        frames = _script_frames()
        packages = {_package_of(frame) for frame in frames}
        if self._is_unchanged():
            self._refuse_loop()
        elif packages & _FRAMEWORKS:
            self._has_warned = True
            remedy = "use gradmesh.hf.Trainer or gradmesh.lightning.Strategy"
            if self._importers and not any(_ATTACHES.search(path.read_bytes()) for path in self._importers):
                name = (self._loaded_importers() or self._importers)[0].relative_to(self._project)
                self._fail(UsageError(f"{name} imports gradmesh, so the script's Trainer is not adapted; remove that import, or {remedy}"))
            if self._unrelated_file is not None:
                remedy = f"list {self._unrelated_file} in .meshignore if the script does not need it, or {remedy}"
            logger.warning(f"each trainer runs this Trainer alone, because a script that imports gradmesh is not adapted; {remedy}")
        elif self._unrelated_file is not None:
            self._has_warned = True
            logger.warning(f"each trainer runs this loop alone: {self._unrelated_file} imports gradmesh, but the script does not; {_PORT}")

    def _refuse_loop(self) -> None:
        frames = _script_frames()
        place = _place_of_loop(frames, self._settings.source) or self._settings.file
        guide = "frameworks" if any(_package_of(frame) == "accelerate" for frame in frames) else "attach"
        port = f"to survive the loss of this machine too, port it (docs/train/{guide}.md)"
        self._fail(UsageError(f"{place}: each trainer would run this training loop alone; use {other_commands()}; {port}"))

    def _on_update_by_hand(self) -> None:
        """A script with a framework may prepare something in this way before its Trainer starts."""
        if os.getpid() == self._pid and not sys.modules.keys() & {*_TRAINER_MODULES} and self._is_unchanged():
            self._refuse_loop()

    @functools.cached_property
    def _project(self) -> Path:
        return Path(self._settings.source).resolve()

    @functools.cached_property
    def _importers(self) -> list[Path]:
        """The files of the project that import gradmesh."""
        return sorted(path for path in self._project.rglob("*.py") if _imports_gradmesh(path))

    def _loaded_importers(self) -> list[Path]:
        """The submitter does not see a file that the script imports by a computed name, as Hydra does, or from a folder of its choice."""
        if not self._loaded:
            files = (inspect.getattr_static(module, "__file__", None) for module in list(sys.modules.values()))
            paths = sorted(Path(file).resolve() for file in files if isinstance(file, str) and file.endswith(".py") and is_user_file(file))
            self._loaded = [path for path in paths if path.is_relative_to(self._project) and _imports_gradmesh(path)]
        return self._loaded

    @functools.cached_property
    def _unrelated_file(self) -> str | None:
        """A file of the project that imports gradmesh, unless the script has loaded such a file."""
        return str(self._importers[0].relative_to(self._project)) if self._importers and not self._loaded_importers() else None


def _imports_gradmesh(path: Path) -> bool:
    return path.is_file() and _IMPORT.search(path.read_bytes()) is not None


def _may_be_launcher(settings: Settings) -> bool:
    """A script that has a Trainer of its own may let a child process train something else first, such as a teacher."""
    return settings.adapts and not _names_trainer(settings)


def _names_trainer(settings: Settings) -> bool:
    script = Path(settings.source, settings.file)
    return script.is_file() and b"Trainer(" in script.read_bytes()


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _script_frames() -> list[FrameType]:
    """Returns the calls that lead from the script's top level to gradmesh, the innermost first."""
    frames = []
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if _package_of(frame) == "runpy":
            break
        if not _package_of(frame).startswith("gradmesh"):
            frames.append(frame)
    return frames


def _place_of_loop(frames: list[FrameType], project: str) -> str | None:
    """Returns the file and the line of the innermost loop that is running, or else of the innermost call."""
    calls = [(frame.f_code, frame.f_lineno) for frame in frames if _package_of(frame) not in _LIBRARIES]
    for code, line in calls:
        tree = ast.parse("".join(linecache.getlines(code.co_filename)))
        loops = [node for node in ast.walk(tree) if isinstance(node, ast.For | ast.While)]
        starts = [loop.lineno for loop in loops if code.co_firstlineno <= loop.lineno <= line <= (loop.end_lineno or 0)]
        if starts:
            calls = [(code, max(starts))]
            break
    return next((f"{code.co_filename.removeprefix(project + os.sep)}:{line}" for code, line in calls), None)
