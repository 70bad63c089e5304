"""Shares the attributes and variables of a script's callbacks and subclasses, which have no `state_dict()` for them, or else names them."""

import contextlib
import copy
import itertools
import pickle
import random
import re
import zlib
from argparse import Namespace
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from numbers import Number
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

from gradmesh_engine.compat.torch import version_of
from gradmesh_engine.interface import (
    Job,
    PackedState,
    UsageError,
    is_on_trainer,
    is_time_of_process,
    job_settings,
    logger,
    report_difference,
)
from gradmesh_engine.introspection import is_numpy_array, refill
from gradmesh_engine.user_code import is_custom

from .common import shares_effects, takes_steps_together
from .own_code import assigned_names, mentioned_names, own_classes, own_methods, reached_methods
from .own_records import Records, carried_into_results, measures_on_first_process, only_added_to
from .own_variables import Attributes, is_project_class, outer_variables

_SCALARS = (type(None), bool, int, float, str)
# A change is looked for in this many items of a container or values of an array, and down to this depth.
_WATCHED_ITEMS = 1024
_WATCHED_DEPTH = 4
# After each step, the trainers compare this many of a container's last items, and copy a value of up to this size if they differ.
_COMPARED_ITEMS = 32
_COPIED_FLOATS = 2**16
_CLOCK_NAME = re.compile(r"time|start|begin|last|^_?(t\d?|tic)$")
# The frameworks call these methods to compute a batch.
_BATCH_METHODS = ("training_step", "compute_loss", "forward", "on_before_batch_transfer", "on_after_batch_transfer")
# These hooks run between the batches of a step, which the trainers compute at once.
_BETWEEN_BATCHES = (
    *("on_train_batch_start", "on_train_batch_end", "on_before_backward", "backward", "on_after_backward", "on_before_zero_grad"),
    "on_substep_end",
)
_ABSENT = object()


class OwnState:
    """An attribute is shared once it has changed during training, so settings and constant data never travel.

    Args:
        owners: The objects whose classes the script may have written.
        model: Its layers count too, with the attributes that those classes assign, such as the rate of a dropout.
        shared: Objects that the job shares already, and to which an attribute may refer.
        declaring: Further owners, whose attributes the job shares already.
        records: The attributes in which the framework's own classes collect the values of each batch.
    """

    def __init__(
        self, owners: Iterable[Any], model: nn.Module, shared: Iterable[Any], declaring: Sequence[Any] = (), records: Sequence[str] = ()
    ) -> None:
        owners = list(owners)
        self._shared = {id(value) for value in (*owners, *declaring, *shared, *model.modules(), *model.parameters(), *model.buffers())}
        # Each object under a name that is the same on all trainers, with the attributes to look at.
        self._holders: dict[str, Attributes] = {}
        # The starts of the labels of owners that have no class of the project.
        self._libraries = tuple(f"{type(own).__name__}." for own in owners if not any(map(is_project_class, own_classes(own))))
        self._owners: dict[str, Any] = {}
        if is_on_trainer():
            self._find_holders(owners, model, records)
            outer = outer_variables([*owners, *declaring])
            mentioned = {name for variables in outer.values() for name in variables.names}
            for label, variables in outer.items():
                self._add_attributes(label, variables, mentioned)
        self._initial = {label: self._fingerprint(value) for label, value in self.values()}
        self._initial_objects = {label: value for label, value in self.values() if _has_state(value) or _is_array(value)}
        self._initial_marks = {label: _mark(value) for label, value in self.values()}
        self._has_hooks = any(own is not model or name.startswith("on_") for own in (*owners, *declaring) for name in own_methods(own))
        self._left_out: set[str] = set()
        # The values that some block writes again without changing them, and those that have been taken from the main trainer.
        self._rewritten: set[str] = set()
        self._replaced: set[tuple[str, bool]] = set()
        computation = reached_methods([*owners, *declaring], _BATCH_METHODS)
        layers = list(filter(is_project_class, {type(layer) for layer in model.modules() if layer is not model}))
        self._names_in_computation = {name for definition in (*computation, *layers) for name in mentioned_names(definition)}
        self._records = self._find_records([*computation, *layers], reached_methods([*owners, *declaring], _BETWEEN_BATCHES), records)
        self._names_in_loss = carried_into_results(computation) if self._owners else set()
        self._measures_on_first = shares_effects() and takes_steps_together() and measures_on_first_process(computation)
        # The first step that this trainer has computed, and why one that is later than the job's first lacks something of a library's.
        self._first_step: int | None = None
        self._lack: str | None = None
        self._lack_in_steps: str | None = None
        # What those names have held in the latest step.
        self._marks_in_step: dict[str, str] = {}
        self._blocks: Counter[str | None] = Counter()
        # The state is read while a trainer waits, which may be before or after the hooks at the start of a step.
        self._is_after_start_hooks = False
        self._loaded_after_start_hooks: dict[str, Any] | None = None

    def _find_holders(self, owners: list[Any], model: nn.Module, records: Sequence[str]) -> None:
        numbers: Counter[str] = Counter()
        for owner in owners:
            own_records = {name for name in records if hasattr(owner, name)}
            if not (own_classes(owner) or own_records):
                continue
            name = type(owner).__name__
            numbers[name] += 1
            label = name if numbers[name] == 1 else f"{name}[{numbers[name]}]"
            self._owners[label] = owner
            self._add_holder(label, owner)
            self._holders[label].names |= own_records
        assigned = {name for owner in owners for kind in own_classes(owner) for name in assigned_names(kind)} - {"training"}
        for path, layer in model.named_modules(prefix="model"):
            known = next((holder.names for holder in self._holders.values() if holder.namespace is vars(layer)), set())
            names = {name for name in assigned - known if isinstance(vars(layer).get(name, _ABSENT), _SCALARS)}
            if names:
                self._holders[path] = Attributes(vars(layer), names)

    def _find_records(self, computation: list[Any], between: list[Any], known: Sequence[str]) -> dict[str, Records]:
        read = {name for method in between for name in mentioned_names(method)}
        indexed = only_added_to(computation) | dict.fromkeys(known, True) if self._owners else {}
        found = {
            label: Records(owner, {name: indexed[name] for name in (indexed.keys() & self._holders[label].names) - read})
            for label, owner in self._owners.items()
        }
        return {label: records for label, records in found.items() if records.names}

    def may_call(self, name: str) -> bool:
        """Whether the script's code for a batch mentions a method."""
        return name in self._names_in_computation

    def is_first_process(self, job: Job) -> bool:
        """Returns what the framework answers a script that asks whether its rank is 0.

        One process would measure every batch, so all trainers must do that for their parts if the code for a batch asks before it logs.
        """
        computing = job.runner.computing if self._measures_on_first else None
        return job.trainer.is_main if computing is None else not computing.micro_batch.rank

    def _add_holder(self, label: str, holder: Any, mentioned: Iterable[str] = ()) -> None:
        """`mentioned` has the names in the code that uses the object."""
        names = {name for kind in own_classes(holder) for name in mentioned_names(kind)}.union(mentioned)
        names.difference_update(*(assigned_names(kind) for kind in type(holder).__mro__ if not is_custom(kind)))
        self._add_attributes(label, Attributes(vars(holder), names), names)

    def _add_attributes(self, label: str, attributes: Attributes, mentioned: set[str]) -> None:
        self._holders[label] = attributes
        for name, value in attributes.read().items():
            if id(value) not in self._shared and _is_helper(value):
                self._shared.add(id(value))
                self._add_holder(f"{label}.{name}", value, mentioned)

    def modules(self) -> list[nn.Module]:
        """Returns the modules that are shared if they change, such as a moving average."""
        return [value for value in self._initial_objects.values() if isinstance(value, nn.Module)]

    def state_dict(self) -> dict[str, Any]:
        values = {}
        for label, value in self.values():
            if label in self._left_out or self._fingerprint(value) == self._initial.get(label, _ABSENT):
                continue
            stored = self._storable(label, value)
            if stored is _ABSENT:
                self._leave_out(label, f"is a {type(value).__name__} that changes, and a trainer that joins or resumes will start it anew")
            else:
                values[label] = stored
        return {"values": values, "isAfterStartHooks": self._is_after_start_hooks} if values else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self._is_after_start_hooks:
            # A trainer within a step gets only a state of that step, and has run the same hooks itself.
            return
        self._load(state.get("values", {}))
        self._loaded_after_start_hooks = copy.deepcopy(state["values"]) if state.get("isAfterStartHooks") else None

    def take_from_main(self, job: Job) -> None:
        """Makes the attributes equal that hold durations, or that only the main trainer updates. All trainers must call it."""
        group = job.runner.group() if self._has_hooks and takes_steps_together() else None
        if group is None or group[1] <= 1:
            return
        values = {label: value for label, value in self.values() if label not in self._left_out}
        marks = {label: mark for label, value in values.items() if (mark := _mark(value)) != self._initial_marks.get(label)}
        digest = torch.tensor(divmod(zlib.crc32(repr(marks).encode()), 2**16), dtype=torch.float64, device="cpu")
        count, total, squares = group[0](torch.cat([digest**power for power in range(3)])).view(3, -1)
        # The digests have no variance if they are equal, and the sums are NaN after a failure.
        if not (count * squares > total**2).any():
            return
        all_marks, left_out, in_steps = zip(*job.gather((marks, sorted(self._left_out), self._marks_in_step)), strict=True)
        self._left_out.update(*left_out)
        unequal = {label for own in all_marks for label in own if any(other.get(label) != own[label] for other in all_marks)}
        labels = sorted(unequal - self._left_out) if job.trainer.is_main else []
        for label, stored in job.from_main({label: self._small(label, values.get(label, _ABSENT)) for label in labels}).items():
            if stored is None:
                self._leave_out(label, "differs between the trainers and cannot be copied in each step, so it starts anew on a new one")
            elif job.trainer.is_main:
                used = {own[label] for own in in_steps if label in own}
                self._report_replaced(label, was_used=len(used) > 1)
            else:
                self._set(label, *copy.deepcopy(stored))

    def _report_replaced(self, label: str, was_used: bool) -> None:
        if (label, was_used) in self._replaced:
            return
        self._replaced.add((label, was_used))
        if was_used:
            report_difference(f"the trainers have computed a step with different values of {label}; derive it from what all of them share")
        else:
            logger.info(f"{label} differs between the trainers, so all take the main trainer's value before each step")

    def _is_read_in_steps(self, label: str) -> bool:
        return label.startswith("model.") or label.rpartition(".")[2] in self._names_in_computation

    def _small(self, label: str, value: Any) -> Any:
        stored = self._storable(label, value)
        return None if stored is _ABSENT or PackedState(stored).without_room().floats > _COPIED_FLOATS else stored

    @contextlib.contextmanager
    def in_step(self, job: Job) -> Iterator[None]:
        """Encloses the loop over a step's micro-batches."""
        job.runner.records = dict(self._records)
        self._first_step = job.step if self._first_step is None else self._first_step
        if self._loaded_after_start_hooks is not None:
            self._load(self._loaded_after_start_hooks)
        self._loaded_after_start_hooks, self._is_after_start_hooks = None, True
        reason = "changes while a batch is computed, so it follows only one trainer's batches and starts anew on a new trainer"

        def combined() -> set[str]:
            records = self._records if job.runner.combines_counters else {}
            return {f"{label}.{name}" for label, own in records.items() for name in own.read()}

        with self.diverging(reason, combined) as values:
            on_host = {label: value for label, value in values.items() if not isinstance(value, torch.Tensor) or value.is_cpu}
            self._marks_in_step = {label: _mark(value) for label, value in on_host.items() if self._is_read_in_steps(label)}
            yield
        self._is_after_start_hooks = False
        self._check_main(job)

    def note_lack(self, text: str) -> None:
        """Says why a trainer that joins or resumes lacks something, which matters only if that becomes the main one."""
        self._lack = self._lack or text

    def _check_main(self, job: Job) -> None:
        """The main trainer's logs and files are the job's, so it needs such a value from the start. All need one that the loss uses."""
        if self._lack_in_steps is not None and self._first_step:
            report_difference(f"a trainer has joined or resumed after step {self._first_step}, but {self._lack_in_steps}")
        if self._lack is not None and self._first_step and job.trainer.is_main:
            report_difference(f"the main trainer has joined or resumed after step {self._first_step}, but {self._lack}")

    @contextlib.contextmanager
    def diverging(self, reason: str | None, combined: Callable[[], set[str]] = set) -> Iterator[dict[str, Any]]:
        """Encloses code that differs between the trainers. What it changes is not shared, and is named if there is a reason.

        It yields the values before that code. `combined` returns the labels of those that the job has made equal meanwhile.
        """
        self._blocks[reason] += 1
        # Reading a tensor waits for the GPU, so the values themselves are compared ever more rarely.
        is_thorough = self._blocks[reason].bit_count() == 1
        # This keeps the objects alive, whose ids are in the stamps.
        values = dict(self.values())
        stamps = {label: _stamp(value, self._shared) for label, value in values.items()}
        fingerprints = {label: self._fingerprint(value) for label, value in values.items() if is_thorough}
        yield values
        skipped = self._left_out | combined()
        for label, value in self.values():
            if label in skipped:
                continue
            is_touched = _stamp(value, self._shared) != stamps.get(label, _ABSENT)
            if is_thorough:
                has_changed = self._fingerprint(value) != fingerprints.get(label, _ABSENT)
            elif not is_touched or label in self._rewritten:
                has_changed = False
            else:
                before = values.get(label, _ABSENT)
                has_changed = before is value or before is _ABSENT or self._fingerprint(value) != self._fingerprint(before)
            if has_changed:
                self._leave_out(label, reason)
            elif is_touched:
                self._rewritten.add(label)

    def _leave_out(self, label: str, reason: str | None) -> None:
        self._left_out.add(label)
        if reason is not None:
            # A library keeps such values for its own logs, and its user could not remove them.
            is_of_library = label.startswith(self._libraries)
            if is_of_library:
                self.note_lack(f"{label} {reason}")
                if label.rpartition(".")[2] in self._names_in_loss:
                    self._lack_in_steps = self._lack_in_steps or f"{label} {reason}"
            say = logger.warning if is_of_library else report_difference
            say(f"{label} {reason}; if the training depends on it, check the script with mesh verify")

    def values(self) -> Iterator[tuple[str, Any]]:
        """Yields the attributes and variables that are watched, with their labels."""
        for label, holder in self._holders.items():
            for name, value in holder.read().items():
                is_shared = id(value) in self._shared and value is not None
                if not (is_shared or isinstance(value, Dataset | DataLoader) or is_clock_reading(name, value)):
                    yield f"{label}.{name}", value

    def _storable(self, label: str, value: Any) -> Any:
        if _has_state(value):
            # Another trainer would have no such object to load the state into.
            is_new = self._initial_objects.get(label) is not value
            stored = _ABSENT if is_new else ("state", value.state_dict())
        elif _is_array(value) and self._initial_objects.get(label) is value:
            stored = ("contents", value)
        elif isinstance(value, deque):
            stored = ("deque", (list(value), value.maxlen))
        elif isinstance(value, set):
            stored = ("set", sorted(value, key=repr))
        else:
            stored = ("value", value)
        try:
            PackedState(stored)
        except UsageError:
            return _ABSENT
        # The parts of a split model would each have other tensors.
        return _ABSENT if job_settings().is_split and not isinstance(value, _SCALARS) else stored

    def _load(self, values: dict[str, Any]) -> None:
        # The hooks that a new trainer runs on its way may have changed what is still unchanged on the others.
        unchanged = {label: ("value", first) for label, first in self._initial.items() if isinstance(first, _SCALARS)}
        present = dict(self.values())
        for label, (kind, stored) in ({name: own for name, own in unchanged.items() if name in present} | values).items():
            self._set(label, kind, stored)

    def _set(self, label: str, kind: str, stored: Any) -> None:
        path, _, name = label.rpartition(".")
        if path in self._holders and label not in self._left_out:
            holder = self._holders[path]
            holder.write(name, _restored(holder.read().get(name), kind, stored))

    def _fingerprint(self, value: Any, depth: int = _WATCHED_DEPTH) -> Any:
        """Returns a scalar as it is, and for anything else a tuple that changes with it."""
        if isinstance(value, _SCALARS):
            return value if value == value else ("nan",)
        if id(value) in self._shared or isinstance(value, Dataset | DataLoader) or depth == 0:
            return ()
        if type(value) in (torch.Tensor, nn.Parameter) and value.layout == torch.strided and not value.is_meta:
            return (value.shape, repr(value.detach().sum().item()), repr(value.detach().flatten()[:8].tolist()))
        if isinstance(value, torch.Generator):
            return (hash(tuple(value.get_state().tolist())),)
        if type(value) is random.Random or type(value).__module__.partition(".")[0] == "numpy":
            # An array may be a whole data set on the disk.
            sample = value.flat[:: value.size // _WATCHED_ITEMS + 1] if hasattr(value, "flat") else value
            # An open .npz file or a vectorized lambda cannot be pickled.
            with contextlib.suppress(TypeError, AttributeError, pickle.PicklingError):
                return (hash(pickle.dumps(sample)),)
        if _has_state(value):
            return (id(value), self._fingerprint(value.state_dict(), depth))
        if isinstance(value, dict | list | tuple | set | deque):
            items = itertools.islice(value.values() if isinstance(value, dict) else value, _WATCHED_ITEMS)
            return (len(value), *(self._fingerprint(item, depth - 1) for item in items))
        return (id(value), self._fingerprint(vars(value), depth - 1) if _is_helper(value) else None)


def _stamp(value: Any, shared: set[int], depth: int = 0) -> Any:
    """Returns something that changes when a value is written to, without reading from a device."""
    if isinstance(value, (*_SCALARS, Number)):
        return value if value == value else "nan"
    if isinstance(value, torch.Tensor):
        return id(value), None if id(value) in shared or value.is_inference() else version_of(value)
    if _is_array(value):
        return value.flat[:: value.size // _WATCHED_ITEMS + 1].tobytes()
    if isinstance(value, dict | list | tuple | deque) and depth < 2:
        items = itertools.islice(reversed(value.values() if isinstance(value, dict) else value), _COMPARED_ITEMS)
        return [len(value), *(_stamp(item, shared, depth + 1) for item in items)]
    return len(value) if isinstance(value, set) else id(value)


def _mark(value: Any, depth: int = 0) -> str:
    """Describes a value cheaply. It leaves out the tensors in containers, which unlike devices may round differently."""
    if isinstance(value, (*_SCALARS, Number)):
        return str(value)
    if type(value) is torch.Tensor and value.dim() == 0 and depth == 0 and not value.is_meta:
        return str(value.item())
    if isinstance(value, dict | list | tuple | deque) and depth < 2:
        items = itertools.islice(reversed(value.values() if isinstance(value, dict) else value), _COMPARED_ITEMS)
        return repr([len(value), *(_mark(item, depth + 1) for item in items)])
    return str(len(value)) if isinstance(value, set) else ""


def _restored(current: Any, kind: str, stored: Any) -> Any:
    """A container keeps its identity and its class, because the script may hold it elsewhere too."""
    if kind == "state":
        current.load_state_dict(stored)
        return current
    if kind == "contents":
        if not _is_array(current) or (current.shape, current.dtype) != (stored.shape, stored.dtype):
            return stored
        with torch.no_grad():
            current[...] = stored
        return current
    builders: dict[str, Callable[[], Any]] = {"deque": lambda: deque(*stored), "set": lambda: set(stored), "value": lambda: stored}
    value = builders[kind]()
    if isinstance(current, defaultdict) and current.default_factory is not None and isinstance(value, dict):
        # An inner defaultdict has travelled as a plain dictionary.
        value = {key: _restored(current.default_factory(), "value", item) for key, item in value.items()}
    can_refill = isinstance(current, type(value)) and isinstance(current, dict | set | list | deque)
    return refill(current, value) if can_refill else value


def _is_array(value: Any) -> bool:
    return (isinstance(value, torch.Tensor) and value.layout == torch.strided) or is_numpy_array(value)


def _has_state(value: Any) -> bool:
    return hasattr(type(value), "state_dict") and hasattr(type(value), "load_state_dict")


def _is_helper(value: Any) -> bool:
    """Whether a value is a namespace, or a plain object of one of the project's classes."""
    is_plain = hasattr(value, "__dict__") and not (_has_state(value) or isinstance(value, Dataset | dict | list | type))
    return is_plain and (type(value) in (Namespace, SimpleNamespace) or is_project_class(type(value)))


def is_clock_reading(name: str, value: Any) -> bool:
    """The time of another machine would mean nothing here."""
    return is_time_of_process(value) and _CLOCK_NAME.search(name) is not None
