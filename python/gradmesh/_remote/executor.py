"""`gradmesh.Executor`."""

import concurrent.futures
import functools
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from typing import Any

from .classes import WorkerMethod
from .definitions import MAX_DEADLINE_S, Definition, define, given
from .frames import Header, Parts
from .functions import Function
from .link import Code
from .maps import Feed, dump_arguments

_Call = tuple[Future[Any], Parts, Code]


class Executor(concurrent.futures.Executor):
    """Runs any callable on the mesh. `max_workers` limits the calls in flight, and the other options are those of `gradmesh.function`.

    A function with that decorator, or `Class.method` of an actor, keeps its own options. A call has no deadline unless one is given.

    Example::

        with gradmesh.Executor() as pool:
            print(pool.submit(pow, 2, 10).result())
    """

    def __init__(self, max_workers: int | None = None, **options: Any) -> None:
        if max_workers is not None and max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        self._definition = define(Executor.submit, {"name": "executor", **options})  # type: ignore[typeddict-item]
        self._concurrency = given(concurrency=max_workers)
        self._lines: dict[tuple[str, str, str], _Line] = {}
        self._lock = threading.Lock()
        self._is_shut_down = False

    def submit[Result](self, fn: Callable[..., Result], /, *args: Any, **kwargs: Any) -> Future[Result]:
        """Pickles the callable and its arguments as they are now, and returns the future of the call.

        Example::

            futures = [pool.submit(score, trial) for trial in trials]
        """
        target: object = fn
        definition, method = self._definition, "call"
        if isinstance(fn, Function):
            definition, target = fn.definition, fn.function
        elif isinstance(fn, WorkerMethod):
            definition, target, method = fn.definition(), fn.cls, fn.name
        title = definition.title if definition is not self._definition else getattr(fn, "__name__", type(fn).__name__)
        # The caller may change an array before it is sent.
        parts = [part if type(part) is bytes else bytes(part) for part in dump_arguments(args, kwargs, title)]
        code = Definition(title, definition.identity, definition.description, {}).current_code(target)
        future: Future[Result] = Future()
        with self._lock:
            if self._is_shut_down:
                raise RuntimeError("cannot schedule new futures after shutdown")
            key = definition.identity, method, repr((definition.description, definition.call_options))
            if key not in self._lines:
                options = {"ordered": False, "settled": True, **definition.options(MAX_DEADLINE_S), **self._concurrency}
                self._lines[key] = _Line(definition, method, options)
            self._lines[key].add((future, parts, code))
        return future

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Waits for the calls. After Ctrl-C it cancels them instead, because the signal does not reach the workers."""
        for line in self._lines.values() if kind is KeyboardInterrupt else ():
            line.abort()
        self.shutdown()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Takes no further calls. With `cancel_futures`, it cancels those that have not been sent to a node.

        Example::

            pool.shutdown(cancel_futures=True)
        """
        with self._lock:
            self._is_shut_down = True
        for line in self._lines.values() if cancel_futures else ():
            line.cancel()
        for line in self._lines.values() if wait else ():
            line.join()


class _Line:
    """The calls of one definition, as one map. Its thread runs only while there are calls, so the program waits for them at its end."""

    def __init__(self, definition: Definition, method: str, options: Header) -> None:
        self._open = functools.partial(Feed, definition, method, options)
        self._waiting: deque[_Call] = deque()
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._feed: Feed | None = None
        self._last_code: Code | None = None
        self._is_aborted = False

    def add(self, call: _Call) -> None:
        with self._lock:
            # Calls that wait share one copy of their code.
            if self._last_code is None or self._last_code.id != call[2].id:
                self._last_code = call[2]
            self._waiting.append((call[0], call[1], self._last_code))
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="gradmesh.Executor", daemon=False)
                self._thread.start()
            elif self._feed is not None and len(self._waiting) == 1:
                self._feed.inbox.put(({}, []))

    def cancel(self) -> None:
        with self._lock:
            futures = [future for future, _, _ in self._waiting]
        for future in futures:
            future.cancel()

    def abort(self) -> None:
        self._is_aborted = True
        if (feed := self._feed) is not None:
            feed.inbox.put(({}, []))

    def join(self) -> None:
        if (thread := self._thread) is not None and thread is not threading.current_thread():
            thread.join()

    def _run(self) -> None:
        while True:
            running: dict[int, Future[Any]] = {}
            try:
                with self._open() as feed:
                    self._feed = feed
                    self._serve(feed, running)
            except Exception as error:
                while self._waiting:
                    if (future := self._waiting.popleft()[0]).set_running_or_notify_cancel():
                        future.set_exception(error)
                for future in running.values():
                    future.set_exception(error)
            with self._lock:
                self._feed = None
                if not self._waiting:
                    self._thread = None
                    return

    def _serve(self, feed: Feed, running: dict[int, Future[Any]]) -> None:
        while True:
            if self._is_aborted:
                raise CancelledError("the program was interrupted")
            while self._waiting and feed.has_room:
                self._send(feed, running)
            if not running:
                return
            if (frame := feed.wait())[0]:
                for index, value, error in feed.read(frame):
                    future = running.pop(index)
                    future.set_result(value) if error is None else future.set_exception(error)

    def _send(self, feed: Feed, running: dict[int, Future[Any]]) -> None:
        code = self._waiting[0][2]
        batch: list[Parts] = []
        while self._waiting and feed.has_room and self._waiting[0][2] is code and (not batch or len(batch[-1]) == 1):
            with self._lock:
                future, parts, _ = self._waiting.popleft()
            if future.set_running_or_notify_cancel():
                running[feed.sent] = future
                feed.count(parts)
                batch.append(parts)
        if batch:
            feed.add(batch, code)
