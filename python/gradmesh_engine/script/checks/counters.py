"""Takes back what a trial has done to a script's running losses, counters, iterators and random generators."""

import builtins
import contextlib
import math
import numbers
import sys
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from types import FrameType, FunctionType, SimpleNamespace
from typing import Any

import torch
from torch import nn
from torch.utils.data import Dataset

from ...compat.torch import own_buffers, own_parameters, version_of
from ...data.generators import is_generator, set_state, state_of
from ...introspection import Walk, is_numpy_array, is_writable_map, refill, storage_address
from ...step.noise import ConstantNoise
from ...user_code import has_user_class, is_user_file, user_frames
from ..variables.clocks import is_time_of_process
from .large_arrays import LargeArrays
from .replay import Replay, can_replay, replay_of

_MAX_DEPTH = 6
# Larger containers are data. Of a longer list, only the length is restored.
_MAX_ITEMS = 2**16
# The items themselves are looked into in dictionaries and lists of up to these sizes.
_MAX_NESTED_ENTRIES, _MAX_NESTED_ITEMS = 1000, 32
_MAX_VALUES = 2**16
# Large containers and NumPy's arrays are copied in advance, up to this total. An item takes about as long as so many bytes of an array.
_MAX_COPIED_BYTES = 2**26
_BYTES_PER_ITEM = 128
_MAX_NUMBERS = 2000
# Copying more of the script's tensors than this takes longer than watching for writes to them.
_MAX_SAVED_BYTES = 2**24


@contextlib.contextmanager
def restoring_counters(noise: ConstantNoise) -> Iterator[Snapshot]:
    """Restores what the variables of the calling code lead to.

    A tensor is copied only when `noise` sees a write to it, or has seen one in an earlier trial.

    It looks only at the script's own functions and classes, because the state of a library may have to move on.
    """
    frames = user_frames()
    snapshot = Snapshot(frames)
    large_arrays = LargeArrays(snapshot.uncopied, frames)
    for address in noise.saved_addresses:
        snapshot.save_tensors_at(address)

    def before_write(tensor: torch.Tensor) -> None:
        address = storage_address(tensor) if type(tensor) is torch.Tensor else 0
        if snapshot.save_tensors_at(address):
            noise.saved_addresses.add(address)

    noise.before_write = before_write
    yield snapshot
    noise.before_write = None
    snapshot.restore()
    large_arrays.restore()


def read_tallies() -> dict[str, float]:
    """Returns the present `Snapshot.tallies` of the calling code."""
    snapshot = Snapshot(user_frames())
    tallies = snapshot.tallies()
    snapshot.restore()
    return tallies


def changes_since(before: dict[str, float]) -> dict[str, float]:
    """Returns how much each of the calling code's tallies has changed."""
    return {path: value - before.get(path, 0) for path, value in read_tallies().items()}


class Snapshot:
    """The values of a script's variables.

    Attributes:
        numbers: The plain numbers among them, by their paths, except for readings of a clock.
        advanced: After `restore`: the paths of the iterators that have given values.
        drawn: The same for random generators.
        uncopied: Until `restore`: the NumPy arrays that are mapped, or too large to be copied in any case, with their paths.
    """

    def __init__(self, frames: list[FrameType]) -> None:
        self.numbers: dict[str, float] = {}
        self.advanced: list[str] = []
        self.drawn: list[str] = []
        self.uncopied: list[tuple[str, Any]] = []
        self._undo: list[Callable[[], object]] = []
        self._walk = Walk(_MAX_DEPTH, skipped=[torch.default_generator, vars(builtins)])
        self._replays: dict[int, Replay] = {}
        # The tensors that nothing has written to yet, by the address of their memory.
        self._unwritten: dict[int, list[torch.Tensor]] = {}
        self._copied_bytes = 0
        # The starts of the paths inside datasets, whose workers may fill a mapped cache at any time.
        self._in_datasets: tuple[str, ...] = ()
        self._tallies: dict[str, Any] = {}
        for frame in frames:
            self._add_frame(frame)
        for path, value in self._walk:
            self._visit(path, value)
        # The walk would keep alive what a trial replaces.
        del self._walk

    def restore(self) -> None:
        for undo in self._undo:
            undo()
        for replay in self._replays.values():
            replay.rewind()
        # The rest of the step must not keep the script's earlier tensors alive.
        self._undo.clear()
        self._unwritten.clear()
        self._tallies.clear()
        self.uncopied.clear()

    def tallies(self) -> dict[str, float]:
        """Returns what could count the script's passes, by its path: the finite numbers, also in tensors, and the lengths of lists."""
        values = {path: float(value) for path, value in self._tallies.items()}
        return {path: value for path, value in values.items() if math.isfinite(value)}

    def save_all_tensors(self) -> bool:
        """Prepares for a trial whose writes nothing watches. Returns false if the tensors are too large for that."""
        if sum(tensor.nbytes for tensors in self._unwritten.values() for tensor in tensors) > _MAX_SAVED_BYTES:
            return False
        while self._unwritten:
            for tensor in self._unwritten.popitem()[1]:
                self._undo.append(partial(_restore_unwatched, tensor, tensor.detach().to("cpu", copy=True), version_of(tensor)))
        return True

    def save_tensors_at(self, address: int) -> bool:
        """Returns whether there were any."""
        tensors = self._unwritten.pop(address, [])
        for tensor in tensors:
            self._undo.append(partial(_restore_tensor, tensor, tensor.detach().to("cpu", copy=True)))
        return bool(tensors)

    def _add_frame(self, frame: FrameType) -> None:
        self._add_globals(frame.f_globals)
        if frame.f_locals is not frame.f_globals:
            self._add_places("{}".format, lambda: frame.f_locals, frame.f_locals.update)

    def _add_globals(self, variables: dict[str, Any]) -> None:
        if self._walk.claim(variables):
            self._add_places("{}".format, lambda: variables, variables.update)

    def _add_places(
        self, path_of: Callable[[Any], str], read: Callable[[], Mapping[Any, Any]], write: Callable[[dict[Any, Any]], None]
    ) -> None:
        """Adds the values of some variables, attributes or items, which code such as `total = total + loss` may replace."""
        before = {}
        for key, value in list(read().items()):
            if _is_replaced(value):
                before[key] = value
            # The variable ".0" of a comprehension belongs to the interpreter.
            if can_replay(value) and key != ".0":
                replay = self._replays.setdefault(id(value), replay_of(value))
                write({key: replay})
                self._undo.append(partial(self._restore_iterator, path_of(key), replay, key, read, write))
            else:
                self._add(path_of(key), value)
        self._undo.append(partial(write, before))

    def _restore_iterator(
        self, path: str, replay: Replay, key: Any, read: Callable[[], Mapping[Any, Any]], write: Callable[[dict[Any, Any]], None]
    ) -> None:
        if replay.has_advanced:
            self.advanced.append(path)
            write({key: replay})
        elif read().get(key) is replay:
            write({key: replay.original})

    def _add(self, path: str, value: Any) -> None:
        if type(value) is int or isinstance(value, float):
            self._add_number(path, value)
        else:
            self._walk.add(path, value)

    def _visit(self, path: str, value: Any) -> None:
        if _is_tensor(value):
            self._add_tensor(value)
            if value.numel() == 1 and not (value.is_complex() or value.is_meta):
                self._tallies[path] = value.detach()
        elif is_numpy_array(value):
            self._add_numpy_array(path, value)
        elif is_writable_map(value):
            self.uncopied += [] if path.startswith(self._in_datasets) else [(path, value)]
        elif is_generator(value):
            self._undo.append(partial(self._restore_generator, path, value, state_of(value)))
        elif type(value) in (list, deque):
            self._add_sequence(path, value)
        elif isinstance(value, tuple) and len(value) <= _MAX_NESTED_ITEMS:
            for index, item in enumerate(value):
                self._add(f"{path}[{index}]", item)
        elif type(value) is set and self._may_copy(len(value)):
            self._undo.append(partial(value.intersection_update, set(value)))
        elif issubclass(type(value), dict):
            self._add_dictionary(path, value)
        elif type(value) is FunctionType:
            self._add_function(value)
        elif type(value) in (Namespace, SimpleNamespace) or has_user_class(value):
            self._add_object(path, value)

    def _add_number(self, path: str, value: float) -> None:
        if not abs(value) < sys.float_info.max or is_time_of_process(value):
            return
        self._tallies.setdefault(path, value)
        if len(self.numbers) < _MAX_NUMBERS:
            self.numbers.setdefault(path, value)

    def _add_object(self, path: str, value: Any) -> None:
        if isinstance(value, Dataset):
            self._in_datasets += (f"{path}.",)
        if isinstance(value, nn.Module):
            # The step itself takes care of these.
            self._walk.claim(own_parameters(value))
            self._walk.claim(own_buffers(value))
        self._add_places(lambda name: f"{path}.{name}", partial(vars, value), partial(_assign_items, vars(value)))

    def _add_function(self, function: FunctionType) -> None:
        if not is_user_file(function.__code__.co_filename):
            return
        cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))

        def read() -> dict[str, Any]:
            contents = {}
            for name, cell in cells.items():
                # A cell is empty until its variable is assigned.
                with contextlib.suppress(ValueError):
                    contents[name] = cell.cell_contents
            return contents

        def write(values: dict[str, Any]) -> None:
            for name, value in values.items():
                cells[name].cell_contents = value

        self._add_places("{}".format, read, write)
        self._add_globals(function.__globals__)

    def _add_dictionary(self, path: str, entries: dict[Any, Any]) -> None:
        if not self._may_copy(dict.__len__(entries)):
            return
        if type(entries).__module__ not in ("builtins", "collections"):
            # A library's dictionary, such as that of Lightning's hyperparameters, is only read.
            for key, value in list(dict.items(entries)):
                if type(value) in (int, float):
                    self._add_number(f"{path}[{key!r}]", value)
            if has_user_class(entries):
                self._add_object(path, entries)
            return
        keys = set(entries)
        write = partial(_assign_items, entries)
        if len(entries) <= _MAX_NESTED_ENTRIES:
            self._add_places(lambda key: f"{path}[{key!r}]" if isinstance(key, str | int) else path, lambda: entries, write)
        else:
            self._undo.append(partial(write, {key: value for key, value in list(entries.items()) if type(value) in (int, float)}))
        # A `defaultdict` gets its keys when they are first used.
        self._undo.append(
            lambda: [entries.pop(key) for key in set(entries) - keys if is_counter(entries[key]) or type(entries[key]) is list]
        )

    def _add_tensor(self, tensor: torch.Tensor) -> None:
        address = storage_address(tensor)
        if address != 0:
            self._unwritten.setdefault(address, []).append(tensor)

    def _add_numpy_array(self, path: str, array: Any) -> None:
        if not array.flags.writeable:
            return
        if array.size <= _MAX_VALUES or self._reserve(array.nbytes):
            self._undo.append(partial(array.__setitem__, ..., array.copy()))
        else:
            self.uncopied.append((path, array))

    def _may_copy(self, items: int) -> bool:
        return items <= _MAX_NESTED_ENTRIES or (items <= _MAX_ITEMS and self._reserve(items * _BYTES_PER_ITEM))

    def _reserve(self, size: int) -> bool:
        fits = self._copied_bytes + size <= _MAX_COPIED_BYTES
        if fits:
            self._copied_bytes += size
        return fits

    def _restore_generator(self, path: str, generator: Any, before: Any) -> None:
        present = state_of(generator)
        is_unchanged = torch.equal(present, before) if isinstance(before, torch.Tensor) else present == before
        if not is_unchanged:
            self.drawn.append(path)
            set_state(generator, before)

    def _add_sequence(self, path: str, sequence: Any) -> None:
        length = self._tallies[path] = len(sequence)
        if not self._may_copy(length):
            self._undo.append(lambda: [sequence.pop() for _ in range(len(sequence) - length)])
            return
        items = list(sequence)

        def restore() -> None:
            if list(map(id, sequence)) != list(map(id, items)):
                refill(sequence, items)

        self._undo.append(restore)
        if length <= _MAX_NESTED_ITEMS:
            self._add_places(lambda index: f"{path}[{index}]", lambda: dict(enumerate(sequence)), partial(_assign_items, sequence))


def _assign_items(container: Any, values: dict[Any, Any]) -> None:
    for key, value in values.items():
        container[key] = value


def _restore_tensor(tensor: torch.Tensor, values: torch.Tensor) -> None:
    is_expanded = any(stride == 0 and size > 1 for stride, size in zip(tensor.stride(), tensor.shape, strict=True))
    if tensor.shape == values.shape and not is_expanded:
        tensor.data.copy_(values)


def _restore_unwatched(tensor: torch.Tensor, values: torch.Tensor, version: int) -> None:
    """A write through `data` leaves the version as it is. Mapped memory may be read-only, though, or another process may write to it."""
    is_private = not tensor.is_cpu or (tensor.untyped_storage().resizable() and not tensor.is_shared())
    if is_private or version_of(tensor) != version:
        _restore_tensor(tensor, values)


def is_counter(value: Any) -> bool:
    """Whether a value is a number or a small array."""
    if _is_tensor(value):
        return not value.requires_grad and value.numel() <= _MAX_VALUES
    return isinstance(value, numbers.Number) or (is_numpy_array(value) and value.size <= _MAX_VALUES)


def _is_replaced(value: Any) -> bool:
    """Whether a variable gets this value back if a trial has given it another one."""
    if isinstance(value, tuple):
        return len(value) <= _MAX_NESTED_ENTRIES and all(map(_is_replaced, value))
    return isinstance(value, numbers.Number) or _is_tensor(value) or is_numpy_array(value)


def _is_tensor(value: Any) -> bool:
    """A running loss requires a gradient unless the script detaches its terms."""
    if type(value) is not torch.Tensor or value.layout != torch.strided or value.is_nested or value.is_inference():
        return False
    return not value.requires_grad or value.numel() == 1
