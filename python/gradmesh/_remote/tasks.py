"""Calls that outlast their program."""

from __future__ import annotations

import atexit
import base64
import sys
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from .._errors import ActorError, GradmeshError
from . import link
from .definitions import Definition, given, milliseconds
from .maps import dump_arguments
from .outcomes import exception_of, value_in

if TYPE_CHECKING:
    from .._actors import TaskStatus

_DEFAULT_DEADLINE_S = 86_400


@dataclass(frozen=True)
class SpawnedCall[Result]:
    """A task that `Function.spawn` has started. Any program on the mesh can get its result with its `id`.

    Example::

        print(gradmesh.SpawnedCall(id).result())
    """

    id: str

    def result(self, deadline: float | None = None) -> Result:
        """Waits for the result, or raises the task's exception. `deadline` is in seconds, and ends only the wait.

        Example::

            report = build_report.spawn(2026).result()
        """
        try:
            frame = self._ask("result", deadline)
        except ActorError as error:
            cause = getattr(error, "remote_cause", None) or {}
            parts = [base64.b64decode(cause.get("pickle", ""))]
            failure = exception_of({"name": error.name, "message": str(error)}, cause.get("traceback"), parts)
        else:
            return value_in(frame)  # type: ignore[no-any-return]
        raise failure

    def status(self) -> TaskStatus:
        """Returns `waiting`, `running`, `done`, `failed` or `cancelled`.

        Example::

            print(task.status())
        """
        return self._ask("status")[0]["value"]  # type: ignore[no-any-return]

    def cancel(self) -> None:
        """Makes an unfinished task fail, and ends its process.

        Example::

            task.cancel()
        """
        self._ask("cancel")

    def _ask(self, action: str, deadline: float | None = None) -> Any:
        return link.current().ask(given(type="task", action=action, task=self.id, deadline=milliseconds(deadline)))


def spawn(definition: Definition, function: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> SpawnedCall[Any]:
    parts, code = dump_arguments(args, kwargs, definition.title), definition.current_code(function)
    connection = link.current()
    actor = connection.define(definition.description, definition.identity, "task")
    header = {"type": "spawn", "actor": actor, "options": definition.options(_DEFAULT_DEADLINE_S)}
    task: SpawnedCall[Any] = SpawnedCall(connection.ask(header, [parts], code)[0]["value"])
    if connection.is_private:
        atexit.register(_finish, connection, task, definition.title)
    return task


def _finish(connection: link.Link, task: SpawnedCall[Any], title: str) -> None:
    """A private node ends with its program, so the program waits for the task."""
    with suppress(GradmeshError):  # The node may have stopped.
        if connection.is_open and task.status() in ("waiting", "running"):
            print(f"gradmesh: waiting for the task {title}; with a node of mesh join --python, it would go on alone", file=sys.stderr)
            try:
                task.result()
            except Exception as error:
                print(f"gradmesh: the task {title} has failed with {error!r}", file=sys.stderr)
