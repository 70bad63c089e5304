"""Sends the inputs of a map and yields its results. actors/python/map.ts decides what runs where, and how far ahead."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sized
from typing import TYPE_CHECKING, Any, TypedDict

from .._errors import InvalidParametersError, TooLargeError
from . import link, pickling
from .definitions import Definition, call_options, given
from .frames import Frame, Header, Parts
from .outcomes import outcomes_in, value_in

if TYPE_CHECKING:
    from .._actors import MapProgress

DEFAULT_DEADLINE_S = 600
_MAX_INPUT_BYTES = 2**30
# Inputs are sent once they have this size or have taken this long to read.
_BATCH_BYTES = 2**20
_BATCH_S = 0.02
_PROGRESS_DELAY_S = 2
_PROGRESS_INTERVAL_S = 0.25


class MapOptions(TypedDict, total=False):
    """The options of a map. They are those of `Client.map`."""

    concurrency: int | None
    idempotent: bool | None
    deadline: float | None
    retries: int | None
    ordered: bool
    settled: bool
    on_progress: Callable[[MapProgress], object] | None


def dump_arguments(args: tuple[Any, ...], kwargs: dict[str, Any], title: str) -> Parts:
    parts = pickling.dump((args, kwargs), f"an argument of {title}")
    if (size := sum(map(len, parts))) > _MAX_INPUT_BYTES:
        raise TooLargeError(f"the arguments of {title} have {size} bytes, but may have 1 GiB; divide them among several calls")
    return parts


class Feed(link.Request):
    """An open map. The node says how many inputs it wants."""

    def __init__(self, definition: Definition, method: str, options: Header) -> None:
        connection = link.current()
        actor = connection.define(definition.description, definition.identity, "map")
        super().__init__(connection)
        connection.start_reading()
        options = {"ordered": True, "settled": False, **definition.options(DEFAULT_DEADLINE_S), **options}
        self._header = {"type": "map", "actor": actor, "method": method, "options": options}
        self.sent = self.sent_bytes = self.received = 0
        self.limit = self.byte_limit = 1

    @property
    def has_room(self) -> bool:
        return self.sent < self.limit and self.sent_bytes < self.byte_limit

    def count(self, parts: Parts) -> int:
        """Notes an input that is about to be sent, and returns its size."""
        size = sum(map(len, parts))
        self.sent += 1
        self.sent_bytes += size
        return size

    def add(self, inputs: list[Parts], code: link.Code) -> None:
        self.send(self._header, inputs, code)
        self._header = {"type": "inputs"}

    def read(self, frame: Frame) -> Iterator[tuple[int, Any, Exception | None]]:
        self.limit, self.byte_limit = frame[0]["limit"], frame[0]["byteLimit"]
        self.received += len(frame[1])
        return outcomes_in(frame)


def call_once(definition: Definition, target: object, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    parts, code = dump_arguments(args, kwargs, definition.title), definition.current_code(target)
    with Feed(definition, method, {}) as feed:
        feed.add([parts], code)
        while not (frame := feed.wait())[1]:
            pass
        return value_in(frame)


def map_over(
    definition: Definition, target: object, method: str, iterables: tuple[Iterable[Any], ...], options: MapOptions
) -> Generator[Any]:
    """Checks the options and takes the code at once. The calls begin with the iteration."""
    if unknown := options.keys() - MapOptions.__annotations__.keys():
        advice = "to pass it to the function, map over a function that does"
        raise InvalidParametersError(f"map has no option {min(unknown)}; {advice}")
    if not iterables:
        raise InvalidParametersError("map needs the inputs, as in function.map(inputs)")
    sent = call_options(options.get("idempotent"), options.get("retries"), options.get("deadline"))
    sent |= given(concurrency=options.get("concurrency"), ordered=options.get("ordered"), settled=options.get("settled"))
    total = min(map(len, iterables)) if all(isinstance(inputs, Sized) for inputs in iterables) else None  # type: ignore[arg-type]
    source = _Source(zip(*iterables, strict=False), definition.title, total)
    return _results(definition, method, definition.current_code(target), source, sent, options.get("on_progress"))


def _results(definition: Definition, method: str, code: link.Code, source: _Source, options: Header, on_progress: Any) -> Generator[Any]:
    line = _ProgressLine(definition.title, is_shown=on_progress is None)
    counts = {"succeeded": 0, "failed": 0, "running": 0}
    with Feed(definition, method, options) as feed:
        feed.before_print = line.erase
        try:
            while not source.has_ended or feed.received < feed.sent:
                if batch := source.take(feed):
                    feed.add(batch, code)
                is_waiting = feed.received < feed.sent and (source.has_ended or not feed.has_room)
                timeout: float = _PROGRESS_INTERVAL_S if is_waiting else 0
                while frame := feed.poll(timeout):
                    timeout, counts = 0, frame[0]["progress"]
                    if on_progress is not None:
                        from .._actors import MapProgress

                        on_progress(MapProgress(**counts, total=source.total))
                    if frame[1]:
                        line.erase()
                    yield from _values(feed.read(frame), options.get("settled", False))
                line.draw(counts, source.total)
        finally:
            line.erase()
    if source.error is not None:
        raise source.error


def _values(outcomes: Iterator[tuple[int, Any, Exception | None]], is_settled: bool) -> Iterator[Any]:
    if is_settled:
        from .._actors import Outcome

        yield from (Outcome(*outcome) for outcome in outcomes)
    for index, value, error in outcomes:
        if error is not None:
            if getattr(error, "index", None) is None:
                vars(error)["index"] = index
            error.add_note(f"(input {index} of the map)")
            raise error
        yield value


class _Source:
    """Reads and pickles the inputs. Its error is kept, so that it follows the results of the earlier inputs."""

    def __init__(self, inputs: Iterator[tuple[Any, ...]], title: str, total: int | None) -> None:
        self._inputs = inputs
        self._title = title
        self.total = total
        self.has_ended = False
        self.error: Exception | None = None

    def take(self, feed: Feed) -> list[Parts]:
        batch: list[Parts] = []
        size, until = 0, time.monotonic() + _BATCH_S
        try:
            while feed.has_room and not self.has_ended and size < _BATCH_BYTES and time.monotonic() < until:
                batch.append(dump_arguments(next(self._inputs), {}, self._title))
                size += feed.count(batch[-1])
                # The parts share the memory of an array, which the source may fill again.
                if len(batch[-1]) > 1:
                    break
        except StopIteration:
            self.has_ended, self.total = True, feed.sent
        except Exception as error:
            self.has_ended, self.error = True, error
        return batch


class _ProgressLine:
    """Shows how far a long map is, in a terminal or a notebook. It is erased before anything else can be printed."""

    def __init__(self, title: str, is_shown: bool) -> None:
        self._title = title
        self._is_shown = is_shown and sys.stderr is not None and (sys.stderr.isatty() or "ipykernel" in sys.modules)
        self._begun = time.monotonic()
        self._text = self._shown = ""
        self._due = self._begun + _PROGRESS_DELAY_S

    def draw(self, counts: dict[str, int], total: int | None) -> None:
        if self._is_shown and (now := time.monotonic()) >= self._due:
            self._due = now + _PROGRESS_INTERVAL_S
            done = counts["succeeded"] + counts["failed"]
            parts = [f"{done:,} done" if total is None else f"{done:,} of {total:,}"]
            parts += [f"{counts['failed']:,} failed"] if counts["failed"] else []
            parts += [f"{(now - self._begun) * (total - done) / done:,.0f} s left"] if total and done else []
            self._text = f"{self._title}: {', '.join(parts)}"
        if self._text != self._shown:
            print(f"\r{self._text.ljust(len(self._shown))}", end="", file=sys.stderr, flush=True)
            self._shown = self._text

    def erase(self) -> None:
        if self._shown:
            print(f"\r{' ' * len(self._shown)}\r", end="", file=sys.stderr, flush=True)
            self._shown = ""
