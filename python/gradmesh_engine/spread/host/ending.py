"""Finds out how the script has ended, for the state of its job."""

import signal
import sys
import threading
from types import CodeType
from typing import Literal, NamedTuple

# The tools of `sys.monitoring` that are not reserved for debuggers, coverage, profilers and optimizers.
_FREE_TOOLS = (4, 3)
_EXIT_INTERRUPTED = 128 + signal.SIGINT
_MAX_MESSAGE_LENGTH = 1000


class Ending(NamedTuple):
    state: Literal["done", "failed", "stopped"]
    message: str = ""


def ending_of(error: BaseException | None) -> Ending:
    """Returns what it means for a job that `error` has ended its script."""
    code = error.code if isinstance(error, SystemExit) else 1
    if error is None or code is None or (isinstance(code, int) and code == 0):
        return Ending("done")
    # Lightning, among others, answers Ctrl-C with an exit code of its own.
    is_answer = isinstance(error, SystemExit) and isinstance(error.__context__, KeyboardInterrupt)
    if isinstance(error, KeyboardInterrupt) or is_answer or (isinstance(code, int) and code == _EXIT_INTERRUPTED):
        return Ending("stopped", "stopped because its script was interrupted")
    if not isinstance(error, SystemExit):
        return Ending("failed", f"its script has raised {type(error).__name__}{_detail(error)}")
    return Ending(
        "failed", f"its script has exited with code {int(code)}" if isinstance(code, int) else f"its script has exited{_detail(code)}"
    )


def _detail(value: object) -> str:
    try:
        text = " ".join(str(value).split())[:_MAX_MESSAGE_LENGTH]
    except Exception:
        # The script's own class cannot describe itself, and the job must still end.
        return ""
    return text and f": {text}"


class ExitWatch:
    """
    Remembers the `SystemExit` that leaves the script's outermost frame. Python tells an exit handler about any other exception, but not
    about that one, and replacing `sys.exit` would miss `raise SystemExit` and count the exits that the script catches.
    """

    def __init__(self) -> None:
        self._exit: Ending | None = None
        self._thread = threading.get_ident()
        monitoring = sys.monitoring
        tool = next((tool for tool in _FREE_TOOLS if monitoring.get_tool(tool) is None), None)
        if tool is not None:
            monitoring.use_tool_id(tool, "gradmesh")
            monitoring.register_callback(tool, monitoring.events.PY_UNWIND, self._note)
            monitoring.set_events(tool, monitoring.events.PY_UNWIND)

    def ending(self) -> Ending:
        return self._exit or ending_of(getattr(sys, "last_exc", None))

    def _note(self, _code: CodeType, _offset: int, error: BaseException) -> None:
        if isinstance(error, SystemExit) and threading.get_ident() == self._thread and sys._getframe(1).f_back is None:
            self._exit = self._exit or ending_of(error)
