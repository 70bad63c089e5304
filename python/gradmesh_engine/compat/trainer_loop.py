"""Gives the Trainer of transformers 4.57 to 5.2 the methods into which later versions divide their loop, and which gradmesh.hf overrides.

The stock method still prepares and ends the training. Its own loop gets no epochs, and those here run just before it.
"""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from .patching import replaced

if TYPE_CHECKING:
    _Trainer = Any
else:
    _Trainer = object


@dataclass
class _Epochs:
    """Stands for the number of epochs, which the stock method prints but does not loop over."""

    count: int
    steps: int
    batches: int

    def __index__(self) -> int:
        return 0

    def __format__(self, specification: str) -> str:
        return format(self.count, specification)


class DividedLoop(_Trainer):  # type: ignore[misc]
    """It must come before the Trainer among a class's bases."""

    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> Any:
        handler = self.callback_handler
        run_hooks = handler.on_train_begin
        with contextlib.ExitStack() as changes:

            def train(*hook_arguments: Any) -> Any:
                self.__train(functools.partial(run_hooks, *hook_arguments), kwargs.get("ignore_keys_for_eval"))
                # The stock method would repeat these two.
                changes.enter_context(replaced(self, _evaluate=lambda *_, **__: None, _load_best_model=lambda: None))
                return self.control

            plan = functools.partial(_without_epochs, self.set_initial_training_values)
            changes.enter_context(replaced(self, set_initial_training_values=plan))
            changes.enter_context(replaced(handler, on_train_begin=train))
            return super()._inner_training_loop(*args, **kwargs)

    def __train(self, begin: Callable[[], Any], ignored_keys: list[str] | None) -> None:
        epochs: _Epochs = self.state.num_train_epochs
        self.state.num_train_epochs = epochs.count
        self._tr_loss = torch.zeros((), device=self.args.device)
        first_epoch, _ = self._init_training_state(epochs.steps)
        started = time.time()

        def report(epoch: int, norm: Any, rate: float | None) -> None:
            self._maybe_log_save_evaluate(self._tr_loss, norm, self.model_wrapped, None, epoch, ignored_keys, started, learning_rate=rate)

        self.control = begin()
        if self.args.eval_on_start:
            self._evaluate(None, ignored_keys, skip_scheduler=True)
        for epoch in range(first_epoch, epochs.count):
            self.__call_hooks("on_epoch_begin")
            self._run_epoch(epoch=epoch, steps_in_epoch=epochs.batches, steps_trained_in_current_epoch=0, report=report)
            if self.control.should_training_stop:
                break
        self._finalize_training()

    def _init_training_state(self, steps_per_epoch: int) -> tuple[int, int]:
        """Returns the epoch of the loaded checkpoint, and the number of batches that are complete in it."""
        epoch, steps = divmod(self.state.global_step, steps_per_epoch)
        return epoch, 0 if self.args.ignore_data_skip else steps * self.args.gradient_accumulation_steps

    def _run_epoch(
        self, *, epoch: int, steps_in_epoch: int, steps_trained_in_current_epoch: int, report: Callable[..., None], **_: Any
    ) -> None:
        """As in the Trainer, the arguments that speak of steps count batches."""
        accumulation = self.args.gradient_accumulation_steps
        norm = rate = None
        for done in range(steps_trained_in_current_epoch, steps_in_epoch, accumulation):
            batches, labels = self.get_batch_samples(None, min(accumulation, steps_in_epoch - done), self.args.device)
            if not batches or not self.__accumulate(batches, labels):
                break
            norm, rate = self.__update()
            self.state.global_step += 1
            self.state.epoch = epoch + (done + len(batches)) / steps_in_epoch
            self.__call_hooks("on_step_end")
            report(epoch, norm, rate)
            if self.__is_stopped():
                break
        self.__call_hooks("on_epoch_end")
        report(epoch, norm, rate)

    def __accumulate(self, batches: list[Any], labels: Any) -> bool:
        """Returns False if a callback has stopped the step."""
        self.current_gradient_accumulation_steps = len(batches)
        self.__call_hooks("on_step_begin")
        for number, batch in enumerate(batches, start=1):
            is_last = number == len(batches)
            self.accelerator.gradient_state._set_sync_gradients(is_last)
            loss = self.training_step(self.model_wrapped, batch, labels)
            if self.args.logging_nan_inf_filter:
                unlogged_steps = 1 + self.state.global_step - self._globalstep_last_logged
                loss = torch.where(loss.isfinite(), loss, self._tr_loss / unlogged_steps)
            self._tr_loss += loss
            if not is_last:
                self.__call_hooks("on_substep_end")
                if self.__is_stopped():
                    return False
        return True

    def __update(self) -> tuple[Any, float]:
        """Returns the gradient's norm, if it is clipped, and the learning rate that the step has used."""
        limit = self.args.max_grad_norm or 0
        norm = self.accelerator.clip_grad_norm_(self.model_wrapped.parameters(), limit) if limit > 0 else None
        self.__call_hooks("on_pre_optimizer_step")
        self.optimizer.step()
        self.__call_hooks("on_optimizer_step")
        rate = self._get_learning_rate()
        if not (self.accelerator.optimizer_step_was_skipped or isinstance(self.lr_scheduler, ReduceLROnPlateau)):
            self.lr_scheduler.step()
        self.model_wrapped.zero_grad()
        return norm, rate

    def _track_num_input_tokens(self, batch: Any) -> None:
        mode = self.args.include_num_input_tokens_seen
        name = getattr(self.model, "main_input_name", "input_ids")
        if mode in ("no", False) or name not in batch:
            return
        padding = getattr(self.processing_class, "pad_token_id", None)
        count = batch[name].numel()
        if mode == "non_padding" and "attention_mask" in batch:
            count = batch["attention_mask"].sum()
        elif mode == "non_padding" and padding is not None:
            count = (batch[name] != padding).sum()
        self.state.num_input_tokens_seen += int(count)

    def _finalize_training(self) -> None:
        self._total_loss_scalar += self._tr_loss.item()
        if self.args.load_best_model_at_end and self.state.best_model_checkpoint is not None:
            self._load_best_model()

    def __call_hooks(self, name: str) -> None:
        self.control = getattr(self.callback_handler, name)(self.args, self.state, self.control)

    def __is_stopped(self) -> bool:
        return bool(self.control.should_epoch_stop or self.control.should_training_stop)


def _without_epochs(plan: Callable[..., tuple[Any, ...]], arguments: Any, *args: Any) -> tuple[Any, ...]:
    count, steps, *others, batches, max_steps = plan(arguments, *args)
    epochs = _Epochs(count, steps, batches or max_steps * arguments.gradient_accumulation_steps)
    return epochs, steps, *others, batches, max_steps
