"""The state of Hugging Face's Trainer and of its callbacks, which a trainer needs when it joins or resumes."""

import json
import os
from typing import Any

from transformers.trainer_callback import ExportableState
from transformers.trainer_pt_utils import LengthGroupedSampler
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from gradmesh_engine.compat import transformers as compat
from gradmesh_engine.compat import trl
from gradmesh_engine.interface import FrameworkState, Job, job_settings

from .._adapters.common import LoaderDraws, Start, report_lost_best, shares_effects, takes_steps_together
from .._adapters.own_code import mentioned_names, own_classes
from .._adapters.own_state import OwnState
from ._metrics import BatchMetrics
from ._work import Work

_CONTROLS = {"should_training_stop", "should_epoch_stop", "should_save", "should_evaluate", "should_log"}


class TrainerProgress(FrameworkState):
    """The logs have durations, and values of one trainer's samples. They count only once all trainers have taken the main one's."""

    def __init__(self, trainer: Any, start: Start, attached: list[Any]) -> None:
        self._trainer = trainer
        self.start = start
        self._metrics = BatchMetrics(trainer)
        self.shares_metrics = takes_steps_together() and not job_settings().is_split and bool(self._metrics)
        self.draws = LoaderDraws()
        callbacks = trainer.callback_handler.callbacks
        shared = [*attached, trainer.optimizer, trainer.model_wrapped, trainer.state, trainer.control, trainer.args]
        shared += self._metrics.shared if self.shares_metrics else []
        self.own = OwnState([trainer, *callbacks], trainer.model, shared, records=trl.RECORDS)
        self._has_own_control = any(_CONTROLS & mentioned_names(kind) for callback in callbacks for kind in own_classes(callback))
        self.is_loaded = False
        self._was_main = False
        # The step of the Trainer's latest checkpoint.
        self.saved_step: int | None = None
        # The number of entries of the history that are the same on all trainers, and the number of tokens up to them.
        self._shared_entries = len(trainer.state.log_history)
        self._shared_tokens = trainer.state.num_input_tokens_seen

    def modules(self) -> list[Any]:
        return self.own.modules()

    def configured_objects(self) -> list[Any]:
        return list(self._callbacks().values())

    def hook_values(self) -> dict[str, Any]:
        return dict(self.own.values())

    def add_evaluation(self, loader: Any) -> None:
        self.draws.add(loader)
        sampler = getattr(getattr(loader, "batch_sampler", None), "sampler", None)
        if isinstance(sampler, LengthGroupedSampler) and sampler.generator is None and shares_effects() and takes_steps_together():
            self.draws.permutations.append(len(sampler.lengths))

    def add_work(self, work: Work) -> None:
        trainer = self._trainer
        for part in work.metrics:
            self._metrics.add(part)
        if takes_steps_together():
            self._shared_tokens += work.tokens
        trainer.current_flos += float(work.operations)
        trainer.state.num_input_tokens_seen += work.tokens

    def take_control_from_main(self, job: Job) -> None:
        """A script's callback may decide by the clock, or only on the main trainer. All trainers must call it."""
        if self._has_own_control and takes_steps_together():
            control = vars(self._trainer.control)
            control.update(job.from_main({name: bool(control[name]) for name in sorted(_CONTROLS)}))

    def checkpoint_at(self, step: int) -> str:
        return os.path.join(self._trainer.args.output_dir, f"{PREFIX_CHECKPOINT_DIR}-{step}")

    def take_from_main(self, job: Job) -> None:
        """Replaces the new entries of the history, and what the Trainer has decided from them. All trainers must call it."""
        state, control = self._trainer.state, self._trainer.control
        own = [state.log_history[self._shared_entries :], state.num_input_tokens_seen, self._decisions(), control.should_training_stop]
        entries, state.num_input_tokens_seen, decisions, control.should_training_stop = json.loads(job.from_main(_to_json(own)))
        state.log_history[self._shared_entries :] = entries
        if not job.trainer.is_main:
            self._load_decisions(decisions)
        self._shared_entries, self._shared_tokens = len(state.log_history), state.num_input_tokens_seen

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        optional = {
            "start": list(self.start) if self.start.step > 0 else None,
            "draws": self.draws.count,
            "permutations": list(self.draws.permutations),
            "metrics": _to_json(self._metrics.collected()) if self.shares_metrics else None,
            "own": self.own.state_dict(),
            "operations": [float(trainer.state.total_flos), float(trainer.current_flos)] if takes_steps_together() else None,
        }
        return {
            **{name: value for name, value in optional.items() if value},
            "history": _to_json(trainer.state.log_history[: self._shared_entries]),
            "decisions": _to_json(self._decisions()),
            "tokens": self._shared_tokens,
            "epoch": trainer.state.epoch,
            "savedStep": self.saved_step,
            **compat.running_losses(trainer),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        trainer = self._trainer
        trainer.state.log_history = json.loads(state["history"])
        self._shared_entries = len(trainer.state.log_history)
        self._load_decisions(json.loads(state["decisions"]))
        self._shared_tokens = trainer.state.num_input_tokens_seen = state["tokens"]
        trainer.state.epoch = state["epoch"]
        self.saved_step = state["savedStep"]
        compat.load_running_losses(trainer, state)
        self.start = Start(*state.get("start", ()))
        self.draws.count = state.get("draws", 0)
        self.draws.permutations = list(state.get("permutations", []))
        self.own.load_state_dict(state.get("own", {}))
        if "metrics" in state and self.shares_metrics:
            self._metrics.load(json.loads(state["metrics"]))
        if "operations" in state:
            trainer.state.total_flos, trainer.current_flos = state["operations"]
        self.is_loaded = True

    def repeated_draws(self) -> int | None:
        return None if self.draws.permutations else self.draws.count

    def validation_state(self) -> Any:
        return _to_json(self._decisions())

    def load_validation_state(self, state: Any) -> None:
        self._load_decisions(json.loads(state))

    def forget_lost_checkpoint(self, job: Job) -> None:
        """The previous main trainer may have died before its best checkpoint had left its machine, and no other replica has its weights."""
        state = self._trainer.state
        was_main, self._was_main = self._was_main, job.trainer.is_main
        takes_over = job.scores.replicas_differ and self._was_main and not was_main
        if takes_over and state.best_model_checkpoint and not os.path.isdir(state.best_model_checkpoint):
            report_lost_best(state.best_model_checkpoint)
            state.best_metric = state.best_global_step = state.best_model_checkpoint = None

    def score_of_best(self, name: str) -> tuple[float, int] | None:
        """Returns the score of the best checkpoint, and the job's step. A better evaluation may have had no checkpoint."""
        state = self._trainer.state
        scores = {entry["step"]: entry[name] for entry in state.log_history if name in entry} | {state.best_global_step: state.best_metric}
        step = next((step for step in scores if self.checkpoint_at(step) == state.best_model_checkpoint), None)
        return None if step is None else (float(scores[step]), max(0, step - self.start.step))

    def _decisions(self) -> dict[str, Any]:
        state = self._trainer.state
        return {
            "bestMetric": state.best_metric,
            "bestStep": state.best_global_step,
            # Its folder may be elsewhere on another trainer.
            "bestCheckpoint": state.best_model_checkpoint and os.path.basename(state.best_model_checkpoint),
            "callbacks": {name: callback.state().get("attributes", {}) for name, callback in self._callbacks().items()},
        }

    def _load_decisions(self, decisions: dict[str, Any]) -> None:
        state, best = self._trainer.state, decisions["bestCheckpoint"]
        state.best_metric, state.best_global_step = decisions["bestMetric"], decisions["bestStep"]
        state.best_model_checkpoint = best and os.path.join(self._trainer.args.output_dir, best)
        for name, callback in self._callbacks().items():
            for attribute, value in decisions["callbacks"].get(name, {}).items():
                setattr(callback, attribute, value)

    def _callbacks(self) -> dict[str, Any]:
        """Returns the callbacks that have a state, by their class and their number among those of that class."""
        callbacks: dict[str, Any] = {}
        for callback in self._trainer.callback_handler.callbacks:
            if isinstance(callback, ExportableState):
                number = sum(type(known) is type(callback) for known in callbacks.values())
                callbacks[f"{type(callback).__name__} {number}"] = callback
        return callbacks


def _to_json(value: Any) -> str:
    """A tensor or an array becomes a number or a list, and any other object its text."""
    return json.dumps(value, default=lambda item: item.tolist() if hasattr(item, "tolist") else str(item))
