"""Calls, maps and tasks of deployed actors. The node does the scheduling and the retries, in actors/map/sessions.ts for a map.

`_values` is imported where it is used, so that a Spark driver which calls no actors does not need cbor2.
"""

import io
import math
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sized
from dataclasses import dataclass
from typing import Any, Literal
from urllib.parse import quote, urlencode

from ._errors import GradmeshError, InvalidParametersError, TooLargeError, error_from
from ._http import Http, Record

TaskStatus = Literal["waiting", "running", "done", "failed", "cancelled"]

_CBOR = "application/cbor"
_MAX_INPUT_BYTES = 16 * 2**20
# A batch of inputs is sent once it has this size or has taken this long to read.
_BATCH_BYTES = 4 * 2**20
_BATCH_S = 0.05


@dataclass(frozen=True)
class Outcome:
    """What has become of one input of a settled map. `index` is its position, and `error` is None if it has a `value`."""

    index: int
    value: Any = None
    error: Exception | None = None


@dataclass(frozen=True)
class MapProgress:
    """Counts the inputs of a map. `total` is None until the inputs have ended, unless they have a length."""

    succeeded: int
    failed: int
    running: int
    total: int | None


@dataclass(frozen=True)
class Task:
    """A task in a list. `address` is that of the called actor, and `error` says why the task has failed or was cancelled."""

    id: str
    address: str
    method: str
    status: TaskStatus
    error: GradmeshError | None = None


class ActorCalls:
    """The part of `Client` that uses actors."""

    _http: Http

    @property
    def tasks(self) -> Tasks:
        """Starts calls that outlast this program, and gets their results."""
        return Tasks(self._http)

    def call(self, address: str, method: str, argument: object = None, *, deadline: float = 10, idempotent: bool = False) -> Any:
        """Calls a method of the actor `NAME/KEY`, and returns its result. NumPy arrays travel as typed arrays.

        It raises DeadlineError after `deadline` seconds, and ActorError if the method throws. If the actor's node is lost meanwhile, an
        `idempotent` call is repeated, and any other raises OutcomeUnknownError.

        Example::

            total = client.call("counter/a", "add", 2)
        """
        from ._values import decode, encode

        name, _, key = address.partition("/")
        if not (name and key):
            raise InvalidParametersError(f"an actor's address is NAME/KEY, such as counter/a, not {address!r}")
        query = urlencode({"deadline": _milliseconds(deadline), "idempotent": str(bool(idempotent)).lower()})
        route = f"actors/{_segment(name)}/{_segment(key)}/{_segment(method)}?{query}"
        return decode(_request(self._http, "POST", route, b"" if argument is None else encode(argument)))

    def map(
        self,
        actor: str,
        method: str,
        inputs: Iterable[object],
        *,
        concurrency: int | None = None,
        idempotent: bool | None = None,
        deadline: float | None = None,
        retries: int = 0,
        ordered: bool = True,
        settled: bool = False,
        on_progress: Callable[[MapProgress], object] | None = None,
    ) -> Generator[Any]:
        """Calls a method once for each input, on all nodes, and yields the results in the order of the inputs.

        `inputs` is read only as fast as the work proceeds. The calls begin with the iteration, and closing the generator cancels them. With
        `idempotent`, or with `retries`, an input is repeated if its node is lost. `deadline` is in seconds from the start of an input's
        handler, and defaults to 600. The first input that fails raises its error, whose `index` is its position. With `settled`, the map
        yields an `Outcome` for each input instead.

        Example::

            totals = list(client.map("sums", "total", arrays, idempotent=True))
        """
        from ._values import Encoded, decode, encode

        options = {"concurrency": concurrency, "idempotent": idempotent, "deadline": _milliseconds(deadline), "retries": retries}
        request = _given({"actor": actor, "method": method, "ordered": ordered, "settled": settled, **options})
        total = len(inputs) if isinstance(inputs, Sized) else None
        source = _Source(iter(inputs))
        # The map lasts as long as this connection.
        with self._http.open("POST", "maps", request, slow=True) as response:
            route = f"maps/{next(self._http.records(response))['id']}"
            news: Record = {"wanted": 1}
            while "end" not in news:
                counts = news.get("progress")
                batch = {"inputs": list(map(Encoded, source.take(news["wanted"]))), "isLast": source.has_ended}
                news = decode(_request(self._http, "POST", route, encode(batch)))
                if on_progress is not None and news["progress"] != counts:
                    on_progress(MapProgress(**{**news["progress"], "total": source.count if source.has_ended else total}))
                for outcome in news["outcomes"]:
                    error = _input_error(outcome)
                    yield Outcome(outcome["index"], outcome.get("value"), error) if settled else outcome.get("value")
        if failure := _input_error(news["end"]) or source.error:
            raise failure


class _Source:
    """Reads and encodes the inputs of a map. Its error is kept, so that it follows the results of the earlier inputs."""

    def __init__(self, inputs: Iterator[object]) -> None:
        self._inputs = inputs
        self.count = 0
        self.has_ended = False
        self.error: Exception | None = None

    def take(self, wanted: int) -> list[bytes]:
        from ._values import encode

        batch: list[bytes] = []
        until = time.monotonic() + _BATCH_S
        try:
            while len(batch) < wanted and not self.has_ended and sum(map(len, batch)) < _BATCH_BYTES and time.monotonic() < until:
                content = encode(next(self._inputs))
                if len(content) > _MAX_INPUT_BYTES:
                    raise TooLargeError(
                        f"input {self.count} of the map has {len(content)} bytes, but may have {_MAX_INPUT_BYTES}; divide it"
                    )
                batch.append(content)
                self.count += 1
        except StopIteration:
            self.has_ended = True
        except Exception as error:
            self.has_ended = True
            self.error = error
        return batch


class Tasks:
    """Calls that outlast their callers. A method that takes an id raises NotFoundError if there is no such task."""

    def __init__(self, http: Http) -> None:
        self._http = http

    def start(
        self,
        address: str,
        method: str,
        argument: object = None,
        *,
        id: str | None = None,
        idempotent: bool | None = None,
        retries: int = 0,
        deadline: float | None = None,
        keep: float | None = None,
    ) -> str:
        """Starts a call of the actor `NAME/KEY`, and returns the task's id once the mesh has stored it.

        A second start with the same `id` does nothing. `idempotent` and `retries` are those of `Client.map`. The handler may run for
        `deadline` seconds (default: a day), and the outcome is kept for `keep` seconds (default: a week).

        Example::

            task = client.tasks.start("report/2026", "build", 2026, idempotent=True)
        """
        from ._values import encode

        options = {"id": id, "idempotent": idempotent, "retries": retries, "deadline": _milliseconds(deadline), "keep": _milliseconds(keep)}
        request = encode(_given({"address": address, "method": method, "argument": argument, **options}))
        return str(self._http.json("POST", "tasks", io.BytesIO(request), {"Content-Type": _CBOR})["id"])

    def result(self, id: str, *, deadline: float | None = None) -> Any:
        """Waits for the result of a task, or raises its error. `deadline` is in seconds, and ends only the wait.

        Example::

            report = client.tasks.result(task)
        """
        from ._values import decode

        query = urlencode(_given({"deadline": _milliseconds(deadline)}))
        return decode(_request(self._http, "GET", f"tasks/{_segment(id)}/result?{query}"))["value"]

    def status(self, id: str) -> TaskStatus:
        """Returns `waiting`, `running`, `done`, `failed` or `cancelled`.

        Example::

            print(client.tasks.status(task))
        """
        status: TaskStatus = self._http.json("GET", f"tasks/{_segment(id)}")["status"]
        return status

    def cancel(self, id: str) -> None:
        """Makes an unfinished task fail, and aborts the `signal` of its handler.

        Example::

            client.tasks.cancel(task)
        """
        self._http.json("POST", f"tasks/{_segment(id)}/cancel", {})

    def retry(self, id: str, *, idempotent: bool | None = None, retries: int | None = None, deadline: float | None = None) -> None:
        """Starts a failed or cancelled task again, with the same id and argument. It keeps the options that are not given.

        Example::

            client.tasks.retry(task, retries=3)
        """
        options = {"idempotent": idempotent, "retries": retries, "deadline": _milliseconds(deadline)}
        self._http.json("POST", f"tasks/{_segment(id)}/retry", _given(options))

    def list(self) -> list[Task]:
        """Returns the tasks of the whole mesh, in the order of their ids.

        Example::

            failed = [task.id for task in client.tasks.list() if task.status == "failed"]
        """
        tasks = []
        with self._http.open("GET", "tasks") as response:
            for record in self._http.records(response):
                error = error_from(record["error"]) if "error" in record else None
                if error is not None and record.get("type") == "error":
                    raise error
                tasks.append(Task(record["id"], record["address"], record["method"], record["status"], error))
        return tasks


def _request(http: Http, method: str, route: str, body: bytes | None = None) -> bytes:
    content = None if body is None else io.BytesIO(body)
    return http.content(method, route, content, slow=True, headers={"Content-Type": _CBOR, "Accept": _CBOR})


def _input_error(outcome: Record) -> GradmeshError | None:
    if "error" not in outcome:
        return None
    error = error_from(outcome["error"])
    error.index = outcome.get("index")
    return error


def _given(options: Record) -> Record:
    return {name: value for name, value in options.items() if value is not None}


def _milliseconds(seconds: float | None) -> int | None:
    if seconds is None:
        return None
    if not 0 < seconds < math.inf:
        raise InvalidParametersError(f"a time must be a positive number of seconds, not {seconds}")
    return math.ceil(1000 * seconds)


def _segment(text: str) -> str:
    if text in ("", ".", ".."):
        raise InvalidParametersError(f"{text!r} cannot be part of a URL; use another name")
    return quote(text, safe="")
