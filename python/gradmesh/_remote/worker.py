"""The process that runs the user's code for a node. actors/python/process.ts is the other side."""

import codecs
import gc
import io
import os
import socket
import sys
import time
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from gradmesh_engine.compat.environ import report_variable_reads

from .._errors import GradmeshError
from . import link, sources
from .frames import Channel, Header, Parts

try:
    from . import pickling
    from .state import State
except ModuleNotFoundError as missing:
    sys.exit(f"its Python lacks {missing.name}; run {sys.executable} -m pip install {missing.name} there")

_CHANNEL = 3
# The rest of a batch is given back after this long, or once the results have this size. actors/python/behaviour.ts has the same time.
_BATCH_S = 0.05
_BATCH_BYTES = 4 * 2**20
_MAX_RESULT_BYTES = 2**30 - _BATCH_BYTES
_MAX_PRINT_BYTES = 16 * 1024


class _Refusal(Exception):
    """Says in one line why a call is impossible. It is not an exception of the user's code, so the call is not repeated."""


class _Output(io.RawIOBase):
    """Sends what Python prints in order with the results. A forked process writes to the descriptor instead."""

    def __init__(self, connection: link.Link, name: str, descriptor: int) -> None:
        self._link, self._name, self._descriptor = connection, name, descriptor
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def write(self, content: Any) -> int:
        if not self._link.is_open:
            return os.write(self._descriptor, content)
        part = bytes(content[:_MAX_PRINT_BYTES])
        self._link.send({"type": "print", "printed": [self._name, self._decoder.decode(part)]})
        return len(part)


class Worker:
    """Executes the node's orders in the main thread, where libraries may set signal handlers."""

    def __init__(self, connection: link.Link) -> None:
        self._link = connection
        self._codes: dict[str, pickling.LoadedCode] = {}
        self._instance: Any = None
        self._state: State | None = None
        self._loop: Any = None
        self._empty_folder = os.getcwd()
        self._folder: str | None = None
        self._order: Header = {}
        # The caller's variables that the running code names.
        self._variables: list[str] = []
        report_variable_reads(self._check_variable)

    def serve(self) -> None:
        while True:
            self._order, values = self._link.next_order()
            match self._order["type"]:
                case "load":
                    self._answer(self._load, values[0])
                case "open":
                    self._answer(self._open, values)
                case "close":
                    self._answer(self._close, None)
                case "run":
                    self._run(values)
                case _:
                    return
            del values

    def _run(self, inputs: list[Parts]) -> None:
        until, size = time.monotonic() + _BATCH_S, 0
        while inputs:
            header, values = self._attempt(self._call, inputs.pop(0))
            size += sum(map(len, values[0]))
            if size > _BATCH_BYTES or time.monotonic() > until:
                inputs.clear()
            self._link.send({**header, "type": "done", "isLast": not inputs}, values)

    def _answer(self, action: Callable[[Any], None], argument: object) -> None:
        def without_result(given: object) -> tuple[Header, list[Parts]]:
            action(given)
            return {}, [[]]

        header, values = self._attempt(without_result, argument)
        self._link.send({**header, "type": "done", "isLast": True}, values)

    def _attempt(self, action: Callable[[Any], tuple[Header, list[Parts]]], argument: object) -> tuple[Header, list[Parts]]:
        try:
            return action(argument)
        except BaseException as error:
            if not self._link.is_open:  # A forked process has left the user's code.
                raise
            if self._state is not None and self._instance is not None:
                self._state.roll_back(self._instance)
            return self._failure(error)
        finally:
            for stream in (sys.stdout, sys.stderr):
                try:  # noqa: SIM105
                    stream.flush()
                except Exception:  # The user's code may have closed or replaced it.
                    pass

    def _failure(self, error: BaseException) -> tuple[Header, list[Parts]]:
        what, host = self._order["what"], self._order["host"]
        if isinstance(error, _Refusal):
            return {"refused": str(error)}, [[]]
        if isinstance(error, ModuleNotFoundError) and error.name is not None:
            advice = f"install its package for {sys.executable} there, or name that in the option requirements"
            local = "if it is your own module, import it with an import statement"
            return {"refused": f"{what} needs the module {error.name}, which {host} lacks; {advice}; {local}"}, [[]]
        frames = error.__traceback__
        while frames is not None and frames.tb_frame.f_code.co_filename == __file__:
            frames = frames.tb_next
        text = "".join(traceback.format_exception(type(error), error, frames))
        parts: Parts = []
        with suppress(GradmeshError):  # The caller then gets an ActorError with the text.
            parts = pickling.dump(error, "the exception")
        message = "".join(traceback.format_exception_only(type(error), error)).partition("\n")[0].partition(": ")[2]
        return {"raised": {"type": type(error).__name__, "message": message[:1000], "traceback": f"on {host}\n{text[-8000:]}"}}, [parts]

    def _unpickle(self, load: Callable[[Any], Any], content: object, what: str) -> Any:
        try:
            return load(content)
        except ModuleNotFoundError, MemoryError:
            raise
        except Exception as error:
            where = f"{what} of {self._order['what']} cannot be unpickled on {self._order['host']}"
            raise _Refusal(
                f"{where} ({error!r:.300}); give that node your versions of the packages, as with the option requirements"
            ) from None

    def _load(self, parts: Parts) -> None:
        self._codes.pop(self._order.get("forget", ""), None)
        self._codes[self._order["code"]] = self._unpickle(pickling.load_code, parts[0], "the code")

    def _enter(self) -> Any:
        """Returns the order's function or class, and changes to its working folder."""
        (target, folder), variables, classes = self._codes[self._order["code"]]
        pickling.activate(classes)
        self._variables = variables
        if folder != self._folder:
            self._folder = folder
            os.chdir(folder if folder is not None and os.access(folder, os.X_OK) else self._empty_folder)
        return target

    def _check_variable(self, name: str | None, _caller: object) -> None:
        """The code would otherwise take its default without a word."""
        if name is not None and name in self._variables and os.fsencode(name) not in os.environb:
            remedy = "read it into a global variable outside the function, which does travel"
            raise _Refusal(f"{self._order['what']} reads {name}, which your shell sets, but {self._order['host']} does not; {remedy}")

    def _open(self, contents: list[Parts]) -> None:
        cls = self._enter()
        instance = cls.__new__(cls)
        state = None
        if (fields := self._order.get("fields")) is not None:
            state = _refusing(State, cls, {name: bytes(content) for name, (content,) in zip(fields, contents, strict=True)})
            instance.state = self._unpickle(State.load, state, "the state")
        instance.__init__()
        self._instance, self._state = instance, state

    def _close(self, _: None) -> None:
        self._instance = self._state = None
        gc.collect()

    def _call(self, parts: Parts) -> tuple[Header, list[Parts]]:
        order = self._order
        function = self._enter() if self._instance is None else getattr(self._instance, order["method"])
        if order["isPlain"]:
            from .._values import decode, encode

            result = self._finish(function(*(_refusing(decode, bytes(part)) for part in parts)))
            returned: Parts = [_refusing(encode, result)]
        else:
            args, kwargs = self._unpickle(pickling.load, parts, "an argument")
            returned = _refusing(pickling.dump, self._finish(function(*args, **kwargs)), f"the result of {order['what']}")
        if (size := sum(map(len, returned))) > _MAX_RESULT_BYTES:
            raise _Refusal(f"the result of {order['what']} has {size} bytes, but may have 1 GB; divide it among several calls")
        changes = None if self._state is None else _refusing(self._state.commit, self._instance.state)
        if changes is None:
            return {}, [returned]
        return {"state": {"fields": changes[0], "changed": list(changes[1])}}, [returned, *([content] for content in changes[1].values())]

    def _finish(self, result: Any) -> Any:
        """Runs a coroutine. All share one event loop, to which their clients and locks may be bound."""
        if not isinstance(result, Awaitable):
            return result
        import asyncio

        self._loop = self._loop or asyncio.new_event_loop()
        return self._loop.run_until_complete(result)


def _refusing(action: Callable[..., Any], *arguments: object) -> Any:
    try:
        return action(*arguments)
    except GradmeshError as error:
        raise _Refusal(str(error)) from None


def main() -> None:
    # The folder of the node's packages was first on the path.
    del sys.path[0]
    os.set_inheritable(_CHANNEL, False)
    os.set_blocking(_CHANNEL, True)
    connection = link.Link(Channel(socket.socket(fileno=_CHANNEL)), is_worker=True)
    link.use(connection)
    sources.install_finder()
    for name, descriptor in (("stdout", 1), ("stderr", 2)):
        buffer = io.BufferedWriter(_Output(connection, name, descriptor))
        setattr(sys, name, io.TextIOWrapper(buffer, "utf-8", "backslashreplace", line_buffering=True))
    Worker(connection).serve()
    os._exit(0)
