"""Makes a parameter that no optimizer has a part of the script's state once it has changed, as a moving average does."""

import contextlib
import copy
import zlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import nn

from ...errors import UsageError, examples
from ...model.frozen import absolute_sum
from ...node.channel import bytes_of
from ...node.settings import Settings
from ...wording import inner_loop, other_commands, worded
from ..objects.attached import Attached

# A sample of a parameter has about this many values.
_SAMPLED_VALUES = 1024
# A moving average starts as a copy, and does not move while the learning rate is 0.
_FIRST_STEPS = 4
# A trainer that joins briefly keeps a copy of as many values as are trained, and of this many more.
_SPARE_VALUES = 2**22


class FrozenParameters:
    """Each trainer builds them itself, so those that keep their values are neither sent nor saved.

    They are read whole only when the state is. The first steps, and then the steps 8, 16, 32 and so on, read a sample of each.

    Attributes:
        sums: The `absolute_sum` of each at the start.
    """

    def __init__(self, attached: Attached, settings: Settings) -> None:
        self._attached = attached
        self._is_enabled = settings.source != "" and settings.mode != "check"
        self._is_split = settings.split is not None
        self._initial = attached.frozen if self._is_enabled else {}
        self._names = {name for name, _ in attached.model.named_parameters(remove_duplicate=False)}
        self._merged = _merged_weights(attached.model)
        self.sums = {name: absolute_sum(parameter) for name, parameter in self._initial.items()}
        self._samples = self._sample(self._initial)
        self._changed: set[str] = set()
        self._copies: dict[str, torch.Tensor] = {}
        self._steps = 0
        self._is_watched = self._has_news = False

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Returns those that have changed.

        Raises:
            UsageError: If the trainers cannot share one of them.
        """
        parameters = self._current()
        samples = self._samples if self._is_split else self._sample(parameters)
        changed = {
            name: parameter.detach()
            for name, parameter in parameters.items()
            if samples.get(name) != self._samples.get(name) or self._has_other_sum(name, parameter)
        }
        if unshared := [name for name in changed if self._is_split or not _is_ordinary(parameters[name])]:
            cause = (
                "the parts of a split model cannot share; omit --shard and --pipeline, or" if self._is_split else "this run cannot save;"
            )
            remedy = worded("pass a copy of their module to attach(), and change that", f"use {other_commands()}")
            raise UsageError(f"the script changes {examples(unshared)} without an optimizer, which {cause} {remedy}")
        self._has_news |= not changed.keys() <= self._changed
        self._changed = set(changed)
        return changed

    def load_state_dict(self, state: dict[str, Any], is_loaded_again: bool) -> None:
        """`is_loaded_again` says that the script is about to repeat code whose effects the state has, and that they must be undone."""
        parameters = self._current() if self._is_enabled else {}
        for name, stored in (self._copies | state).items():
            if name not in parameters:
                raise UsageError(f"the run has changed '{name}', which is no frozen parameter of this script; start a new run")
            parameter, values = parameters[name], copy.deepcopy(stored)
            if (parameter.shape, parameter.dtype) == (values.shape, values.dtype):
                parameter.data.copy_(values)
            else:
                parameter.data = values.to(parameter.device)
        self._changed, self._copies = set(state), {}
        # That code may copy the trained weights, which had no effect at the start of the training.
        room = _SPARE_VALUES + sum(slot.tensor.numel() for slot in self._attached.slots)
        names = self._samples.keys() - state.keys() if is_loaded_again and not self._is_split else set()
        for name in sorted(names, key=lambda name: parameters[name].numel()):
            if (room := room - parameters[name].numel()) >= 0:
                self._copies[name] = parameters[name].detach().to("cpu", copy=True)

    def begin_step(self) -> None:
        self._steps += 1
        self._is_watched = self._is_enabled and (self._has_news or self._steps <= _FIRST_STEPS or self._steps.bit_count() == 1)
        self._has_news = False
        if self._is_watched and self._is_split and self._sample(self._current()) != self._samples:
            self.state_dict()

    def marks(self) -> dict[str, str]:
        """Returns texts that change with the parameters, if this step is one of those that are watched."""
        if self._is_split or not self._is_watched:
            return {}
        parameters = self._current()
        return self._sample(parameters) | {
            name: f"{absolute_sum(parameters[name])} {_sample_of(parameters[name])}" for name in self._changed
        }

    @contextlib.contextmanager
    def computing(self, is_last_step: bool) -> Iterator[None]:
        """Encloses a trainer's micro-batches and trials, of which it may have any number."""
        self._is_watched |= is_last_step and self._is_enabled
        before = self.marks()
        yield
        if names := [name for name, mark in self.marks().items() if mark != before.get(name, mark)]:
            place = worded("before or after that loop", "to a hook of the whole step, such as on_train_batch_start or on_step_begin")
            raise UsageError(
                f"{inner_loop()} changes {examples(names)} without an optimizer, so the result would depend on how a batch is divided; "
                f"move that code {place}, or use {other_commands()}"
            )

    def _current(self) -> dict[str, torch.Tensor]:
        """The script may have replaced a module with a new copy."""
        if self._is_split or not self._is_enabled:
            return self._initial
        named = dict(self._attached.model.named_parameters(remove_duplicate=False))
        trained = {id(slot.tensor) for slot in self._attached.slots}
        own = {name: parameter for name, parameter in named.items() if id(parameter) not in trained}
        known = set(map(id, self._initial.values()))
        if added := [name for name, parameter in own.items() if name not in self._names and id(parameter) not in known]:
            self._attached.watch.warn(
                f"the script adds {examples(added)} to the model during training, so a trainer that joins or resumes would lack that; "
                "create it together with the model"
            )
        return {name: own.get(name, parameter) for name, parameter in self._initial.items()}

    def _sample(self, parameters: dict[str, torch.Tensor]) -> dict[str, str]:
        return {
            name: _sample_of(parameter) for name, parameter in parameters.items() if _is_ordinary(parameter) and name not in self._merged
        }

    def _has_other_sum(self, name: str, parameter: torch.Tensor) -> bool:
        """The bound allows for another order of additions. bitsandbytes may rearrange the integers of a quantized weight."""
        is_comparable = parameter.is_floating_point() or _is_ordinary(parameter)
        return is_comparable and abs(absolute_sum(parameter) - self.sums[name]) > 1e-6 * self.sums[name]


def _is_ordinary(parameter: torch.Tensor) -> bool:
    return type(parameter) in (torch.Tensor, nn.Parameter) and parameter.layout == torch.strided and not parameter.is_meta


def _sample_of(parameter: torch.Tensor) -> str:
    # An odd stride does not stay in one column.
    return str(zlib.crc32(bytes_of(parameter.detach().flatten()[:: parameter.numel() // _SAMPLED_VALUES | 1])))


def _merged_weights(model: nn.Module) -> set[str]:
    """PEFT adds its adapters to these for a generation, and subtracts them again, which changes their last bits."""
    layers = [layer.get_base_layer() for layer in model.modules() if hasattr(type(layer), "get_base_layer")]  # type: ignore[operator]
    merged = {id(parameter) for layer in layers for parameter in layer.parameters()}
    return {name for name, parameter in model.named_parameters() if id(parameter) in merged}
