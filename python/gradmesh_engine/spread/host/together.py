"""Computes all parts of a call with batch normalization in the script's process, as one autograd graph.

Each part has a thread and its own noise. They take turns from one layer to the next, which then gets the rows of all.
"""

import contextlib
import queue
import threading
from collections.abc import Callable, Sequence
from typing import Any

import torch

from ...compat.torch_normalization import Normalization, intercepting_batch_norm, plain_batch_norm, without_checkpoints
from ..checks.effects import Generators
from ..copies.pickling import like, plain
from ..copies.streams import same_stream


class _Abandoned(BaseException):
    pass


class _Turns:
    """One part. It runs only between `resume` and its next layer."""

    def __init__(self, compute: Callable[[], Any], device: torch.device) -> None:
        self._compute, self._device, self._stream = compute, device, same_stream(device)
        self._results: queue.SimpleQueue[torch.Tensor | None] = queue.SimpleQueue()
        self._stops: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._generators: Generators | None = None
        self.thread = threading.Thread(target=self._run, name="gradmesh part", daemon=True)

    def resume(self, result: torch.Tensor | None) -> Normalization | list[Any]:
        """Returns the next layer's arguments, or a list with the part's result."""
        if self._generators is None:
            self.thread.start()
        else:
            self._generators.restore()
            self._results.put(result)
        stop: Normalization | list[Any] | BaseException = self._stops.get()
        self._generators = Generators(self._device)
        if isinstance(stop, BaseException):
            raise stop
        return stop

    def meet(self, given: Normalization) -> torch.Tensor:
        self._stops.put(given)
        if (result := self._results.get()) is None:
            raise _Abandoned
        return like(given.x, result)

    def close(self) -> None:
        if self.thread.is_alive():
            self._results.put(None)
            self.thread.join()

    def _run(self) -> None:
        try:
            with self._stream:
                self._stops.put([self._compute()])
        except BaseException as error:
            self._stops.put(error)


def compute_together(
    parts: Sequence[Callable[[], Any]],
    device: torch.device,
    on_layer: Callable[[int, Normalization, torch.Tensor], None] = lambda *_: None,
) -> list[Any]:
    """Returns what the functions return, each of which must set its own modes and noise. No running statistics change.

    Args:
        on_layer: It gets each layer's number, its arguments with the rows of all parts, and its result.
    """
    turns = [_Turns(part, device) for part in parts]
    by_thread = {turn.thread: turn for turn in turns}

    def meet(given: Normalization) -> torch.Tensor | None:
        turn = by_thread.get(threading.current_thread())
        return None if turn is None else turn.meet(given)

    with contextlib.ExitStack() as undo:
        undo.enter_context(intercepting_batch_norm(meet))
        undo.enter_context(without_checkpoints())
        undo.enter_context(torch.enable_grad())
        for turn in turns:
            undo.callback(turn.close)
        stops: list[Any] = [turn.resume(None) for turn in turns]
        layer = 0
        while all(isinstance(stop, Normalization) for stop in stops):
            whole = stops[0]._replace(x=torch.cat([plain(stop.x) for stop in stops]))
            result = plain_batch_norm(whole.x, whole.weight, whole.bias, None, None, True, 0.0, whole.eps, torch.backends.cudnn.enabled)
            on_layer(layer, whole, result)
            pieces = result.split([len(stop.x) for stop in stops])
            stops, layer = [turn.resume(piece.clone()) for turn, piece in zip(turns, pieces, strict=True)], layer + 1
        if not all(isinstance(stop, list) for stop in stops):
            raise RuntimeError("the parts of a divided call must be computed again, but now have different layers of batch normalization")
        return [result for [result] in stops]
