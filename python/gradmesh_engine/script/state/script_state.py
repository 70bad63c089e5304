"""Everything that a trainer needs from another one to continue its script, apart from the parameters and the buffers."""

import copy
import dataclasses
import hashlib
import json
from dataclasses import dataclass
from typing import Any

import torch

from ...compat.torch import portable_state
from ...errors import AbortedError, UsageError
from ...model.quantized import deep_copy
from ...node.settings import Settings
from ..loaders.data_check import DataCheck
from ..loaders.randomness import Randomness
from ..loaders.samples import Reading
from ..objects.added_groups import add_saved_groups
from ..objects.attached import Attached
from ..objects.object_state import load_state
from ..objects.pending_tensors import copy_for, has_pending
from ..variables.carried import CarriedVariables
from .decisions import Decisions
from .earlier_state import TRANSLATED_KEY, translate
from .frozen_parameters import FrozenParameters
from .hyperparameters import Hyperparameters
from .repairs import Repairs
from .starting_values import StartingValues
from .step_start import StepStart

# Checkpoints have the decisions under this name.
_DECISIONS_KEY = "course"


@dataclass
class Position:
    """The numbers of steps and of epochs that are complete, and of the samples that are complete in the next epoch."""

    step: int = 0
    epoch: int = 0
    samples: int = 0


class ScriptState:
    def __init__(self, attached: Attached, settings: Settings) -> None:
        self.attached, self._settings = attached, settings
        has_float64 = any(slot.tensor.dtype == torch.float64 for slot in attached.slots)
        if has_float64 and (settings.is_split or settings.volatile or settings.has_local_steps):
            raise UsageError("a model in float64 needs --strategy allreduce, without --shard and --pipeline; use that, or float32")
        self.randomness = Randomness(settings.seed + settings.stage - 1, settings.own_seed, reads_any_epoch=settings.volatile)
        self.reading = Reading(self.randomness)
        self.data_check = DataCheck(settings.volatile, any(not type(each).__module__.startswith("torch.") for each in attached.others))
        self.position = Position(settings.first_step)
        self.hyperparameters = Hyperparameters(attached, settings)
        self.decisions = Decisions(empty_steps=settings.first_step)
        self.frozen = FrozenParameters(attached, settings)
        self.variables = CarriedVariables(attached)
        self.starting_values = StartingValues(attached, settings)
        self.repairs = Repairs(attached, is_enabled=not settings.is_split)
        self.step_start = StepStart(attached, self.frozen, is_enabled=settings.source != "")
        # A stop holds as long as the run has the arguments and the limits from which this is computed.
        self._terms = ""
        self._limits: tuple[int, int | None] = (1, None)
        # The epoch whose code the script is running.
        self.epoch: int | None = None
        # Whether the loaded state includes the effects of the code before the epoch's first step, which this script has yet to run.
        self.is_ahead_of_script = False
        # Whether the script has entered its epoch only to read ahead, and can still take the state of any step in it.
        self.may_skip_steps = False
        # Why the batches must stay whole, if the first check of the loss has not shown that.
        self.later_harm: str | None = None
        # Whether a later check has shown that the samples must not be sorted by length.
        self.has_ended_sorting = False

    @property
    def settings(self) -> Settings:
        return self._settings

    @property
    def steps_taken(self) -> int:
        """The number of steps as the script counts them."""
        return self.position.step - self.decisions.empty_steps

    @property
    def has_stopped(self) -> bool:
        """Whether the script has left its loop over epochs before the job's limits."""
        return self.decisions.stopped_with == self._terms

    def begin(self, epochs: int, max_steps: int | None) -> None:
        """Runs when the script enters its loop over epochs."""
        settings = self._settings
        terms = (epochs, max_steps, settings.steps, settings.script_args, settings.early_stop)
        self._terms = hashlib.sha256(repr(terms).encode()).hexdigest()[:16]
        self._limits = (epochs, max_steps)
        self.repairs.note_equal()
        self.randomness.begin()

    def planned_steps(self, steps_per_epoch: int) -> int:
        """Returns the number of steps that the script takes unless it stops early."""
        epochs, max_steps = self._limits
        return min(filter(None, (epochs * steps_per_epoch, max_steps, self._settings.steps)))

    def rewind(self) -> None:
        """Returns to the position before the first step. The attached objects stay as they are."""
        self.position = Position()
        self.decisions = Decisions()
        self.is_ahead_of_script = False
        self.randomness.begin()

    def stop(self) -> None:
        self.decisions.stopped_with, self.epoch = self._terms, None

    def skip_rest_of_epoch(self) -> None:
        if self._settings.volatile:
            raise UsageError("an asynchronous strategy trains whole epochs, so the script cannot end one early; use allreduce or diloco")
        self.position.epoch, self.position.samples = self.position.epoch + 1, 0

    def collect(self) -> dict[str, Any]:
        """Returns the state, which packing.py writes to the `optimizer` arena."""
        attached = self.attached
        state = {
            "position": dataclasses.asdict(self.position),
            "isInEpoch": self.epoch is not None,
            "isAsynchronous": self._settings.volatile,
            "objects": list(map(portable_state, attached.others)),
            "optimized": attached.optimized_names(),
            "frozen": attached.frozen_slots(),
            _DECISIONS_KEY: self.decisions.encode(),
        }
        if attached.framework is not None:
            state["framework"] = attached.framework.state_dict()
        optional = {
            "model": attached.model_state and attached.model_state.changed(),
            "changedFrozen": self.frozen.state_dict(),
            "gradients": attached.kept.state_dict(),
            # The `parameters` arena rounds these to float32.
            "float64": {slot.name: slot.tensor.detach() for slot in attached.slots if slot.tensor.dtype == torch.float64},
            "variables": self.variables.state_dict(),
            "variablesBetweenEpochs": self.variables.are_between_epochs,
            "isInStep": self.step_start.is_in_state,
            "laterHarm": self.later_harm,
            "hasEndedSorting": self.has_ended_sorting,
            "hyperparametersOf": self.hyperparameters.applied_by,
            TRANSLATED_KEY: self._settings.earlier_format is not None,
        }
        state |= {key: value for key, value in optional.items() if value}
        if self._settings.stage > 1:
            state["stage"] = self._settings.stage
        if self.randomness.uses_own:
            state["randomness"] = self.randomness.state_at(self.position.epoch)
        if self.reading.bookmark is not None:
            state["bookmark"] = self.reading.bookmark
        if self.reading.step_size is not None:
            state["stepSize"] = self.reading.step_size
        if self.reading.epoch_offset != 0:
            state["epochOffset"] = self.reading.epoch_offset
        changes = self.data_check.changes()
        if changes is not None:
            state["changedData"] = changes
        return state

    def validation_state(self) -> str:
        """Returns the part of the state that follows from validations."""
        framework = self.attached.framework
        return json.dumps([self.decisions.encode(), framework and framework.validation_state()])

    def load_validation_state(self, text: str) -> None:
        fields, of_framework = json.loads(text)
        self.decisions.take_scores(Decisions.decode(fields))
        if self.attached.framework is not None:
            self.attached.framework.load_validation_state(of_framework)

    def is_reachable(self, state: dict[str, Any] | None) -> bool:
        """Whether a script that has entered its loops can take a state. It cannot go back, or move to another step."""
        if state is None:
            return False
        if self.step_start.has_changed_state and not state.get("isInStep"):
            return False
        if (state.get(_DECISIONS_KEY, {}).get("stopped_with") == self._terms) != self.has_stopped:
            return False
        position = Position(**state["position"])
        is_in_reach = position == self.position or (self.may_skip_steps and position.epoch == self.epoch)
        return is_in_reach and (state["isInEpoch"] or self.epoch is None)

    def restore(self, state: dict[str, Any]) -> None:
        """Loads the result of `collect`, whose tensors may use the memory of the arena, or be pending."""
        state = translate(state, self._settings.earlier_format, self.attached)
        if state.get("stage", 1) != self._settings.stage:
            # This trainer has yet to learn that the job has gone on.
            raise AbortedError
        if state["isAsynchronous"] != self._settings.volatile:
            raise UsageError("a script cannot change between a synchronous and an asynchronous strategy when it resumes")
        if len(state["objects"]) != len(self.attached.others):
            raise UsageError("the script attaches other objects than when its run was saved; attach the same ones, or start a new run")
        if self.position == Position(**state["position"]) and state["isInEpoch"] == (self.epoch is not None) and "isInStep" not in state:
            self.repairs.before_load(state["objects"])
        self.position = Position(**state["position"])
        self.later_harm = state.get("laterHarm")
        self.has_ended_sorting = state.get("hasEndedSorting", False)
        self.step_start.load(state.get("isInStep", False))
        self.decisions = Decisions.decode(state.get(_DECISIONS_KEY, {}))
        self.decisions.forget_other_than(self._settings.keep_best)
        for value, own in zip(self.attached.others, state["objects"], strict=True):
            if self.attached.adds_groups and isinstance(value, torch.optim.Optimizer):
                add_saved_groups(value, own, state["optimized"][self.attached.optimizers.index(value)], self.attached.model)
            if self._settings.split is None:
                load_state(value, copy_for(value, own))
            else:
                self._load_part(value, own)
        if self.attached.model_state is not None:
            self.attached.model_state.load_state_dict(deep_copy(state.get("model", {})))
        self.frozen.load_state_dict(state.get("changedFrozen", {}), self._is_loaded_again)
        exact = state.get("float64", {})
        for slot in self.attached.slots:
            if slot.name in exact:
                slot.tensor.detach().copy_(copy.deepcopy(exact[slot.name]))
        self.attached.kept.load_state_dict(copy.deepcopy(state.get("gradients", {})))
        if "framework" in state and self.attached.framework is not None:
            self.attached.framework.load_state_dict(copy.deepcopy(state["framework"]))
        self.variables.are_between_epochs = "variablesBetweenEpochs" in state
        self.variables.load_state_dict(state.get("variables", {}), is_in_epoch=self.epoch is not None)
        self.hyperparameters.after_load(state.get("hyperparametersOf"))
        self.starting_values.after_load(state.get("variables", {}), state.get("hyperparametersOf"))
        self.reading.bookmark = copy.deepcopy(state.get("bookmark"))
        self.reading.step_size = state.get("stepSize", self.reading.step_size)
        self.reading.epoch_offset = state.get("epochOffset", 0)
        self.data_check.load(state.get("changedData"))
        self.attached.freeze_slots(state["frozen"])
        self.repairs.note_equal()
        if self.randomness.uses_own and "randomness" in state:
            self.randomness.load(copy.deepcopy(state["randomness"]), self.position.epoch)

    @property
    def _is_loaded_again(self) -> bool:
        return self.is_ahead_of_script or self.step_start.is_ahead

    def _load_part(self, target: Any, state: Any) -> None:
        """Loads an object of a split model. An optimizer takes over the tensors that it gets, so on a CPU its state stays in the arena."""
        is_on_gpu = has_pending(state)
        if is_on_gpu and getattr(type(target), "load_state_dict", None) is torch.optim.Optimizer.load_state_dict:
            # That method replaces all of the state, but only once the new one is on the device too.
            target.state.clear()
        may_share = isinstance(target, torch.optim.Optimizer) and not (is_on_gpu or self._is_loaded_again)
        target.load_state_dict(state if may_share else deep_copy(state))
