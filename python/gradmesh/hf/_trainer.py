"""Runs the loop of Hugging Face's Trainer on the epochs and steps of a job."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import math
import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import transformers
from torch import Generator, nn
from torch.utils.data import DataLoader, IterableDataset
from transformers.trainer_utils import get_last_checkpoint, has_length

from gradmesh_engine.compat import transformers as compat
from gradmesh_engine.compat.accelerate import leaving_streams_unprepared
from gradmesh_engine.compat.patching import replaced
from gradmesh_engine.compat.trainer_loop import DividedLoop
from gradmesh_engine.interface import (
    IteratedLoader,
    Job,
    MainWrites,
    Step,
    StepLayout,
    UsageError,
    implied_ranks,
    is_on_trainer,
    is_processor,
    numbers_in,
    reads_chosen_samples,
    requested_ranks,
    showing_script_seed,
)
from gradmesh_engine.user_code import user_source_lines

from .._adapters.common import (
    Start,
    Unchanged,
    advise_ranks,
    agreed_checkpoint,
    check_replaced,
    count_batches_equally,
    end_without_training,
    missing_checkpoint,
    takes_steps_together,
)
from .._attach import attach
from ._batches import LabelCounts
from ._checks import check_trainer
from ._evaluation import DividedEvaluation
from ._gathered import tracing_gathered
from ._generation import Generation
from ._hook_watch import HookWatch
from ._loss import loss_on
from ._reports import MainReports
from ._state import TrainerProgress
from ._terms import AuxiliaryTerms
from ._work import Work, WorkCounter

if TYPE_CHECKING:
    _Base = transformers.Trainer
else:
    _Base = object if compat.has_epoch_method(transformers.Trainer) else DividedLoop

# The methods through which the Trainer's loop reads and computes its batches.
_LOOP_METHODS = ("get_train_dataloader", "get_batch_samples", "training_step")

_SPREADS_MODEL = re.compile(r"""^[^#]*device_map\W+(auto|balanced|sequential)""")


class TrainerMixin(_Base):  # type: ignore[misc, valid-type]
    """Adapts a subclass of `transformers.Trainer`, as in `class Trainer(TrainerMixin, trl.SFTTrainer): pass`.

    The global batch has `per_device_train_batch_size * gradient_accumulation_steps` samples, as in a single process. With
    `--ranks N` it has N times as many, as under torchrun with N processes.

    This class overrides private methods of the Trainer, which python/tests/test_frameworks.py lists. Its own names start with two
    underscores, so that they cannot collide with those of any subclass.
    """

    job: Job
    """The attached job. It exists once `train()` has begun."""

    # It exists while the job trains.
    __epochs: Iterator[int] | None = None
    # The Trainer's own method, with the arguments of its latest call.
    __log_save_evaluate: Callable[[], None] | None = None
    # Whether the Trainer's loop is the caller. Otherwise the methods in `_LOOP_METHODS` are the stock ones.
    __is_in_loop = False
    __missing_checkpoint: str | None = None
    # The best score and its step, before the latest evaluation.
    __earlier_best: tuple[Any, Any] | None = None

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        check_trainer(self)
        if resume_from_checkpoint is True:
            resume_from_checkpoint = get_last_checkpoint(self.args.output_dir) or True
        # The Trainer itself reports that there is no checkpoint.
        checkpoint = resume_from_checkpoint is True or agreed_checkpoint(resume_from_checkpoint)
        self.__missing_checkpoint = missing_checkpoint(checkpoint)
        if self.__missing_checkpoint is not None:
            # A later one has the same frozen weights, and the same intervals for logs and checkpoints.
            complete = (str(path.parent) for path in Path(self.args.output_dir).glob("checkpoint-*/trainer_state.json"))
            checkpoint = max(complete, key=lambda path: (len(str(path)), path), default=None)
        # The method of a subclass may take no arguments, or only named ones.
        if args:
            return super().train(checkpoint, *args, **kwargs)
        return super().train(**kwargs, **({"resume_from_checkpoint": checkpoint} if checkpoint else {}))

    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("trial") is not None:
            raise UsageError("hyperparameter_search would choose other values on each trainer; search with mesh sweep")
        if is_on_trainer() and self.args.n_gpu > 1:
            compat.use_one_gpu(self.args)
        self.__is_cut_short = False
        self.__accumulation = self.args.gradient_accumulation_steps
        self.__generation = Generation.of(self)
        self.__reports = MainReports(self)
        self.__loader: Any = None
        self.__ranks: int | None = None
        handler = self.callback_handler
        with contextlib.ExitStack() as self.__changes:
            change = self.__changes.enter_context
            self.__changes.callback(self.__reports.put_back)
            if self.__generation is not None:
                change(replaced(self.args, gradient_accumulation_steps=1))
            self.__overrides = {name: getattr(self, name) for name in _LOOP_METHODS}
            # The loop must reach these first, also if the script has derived its class from this one.
            change(replaced(self, **{name: functools.partial(vars(TrainerMixin)[name], self) for name in _LOOP_METHODS}))
            change(replaced(handler, on_epoch_begin=functools.partial(self.__begin_epoch, handler.on_epoch_begin)))
            self.__hooks = HookWatch(self)
            change(replaced(handler, on_substep_end=functools.partial(self.__hooks.run, "on_substep_end", handler.on_substep_end)))
            if isinstance(self, Unchanged):
                change(replaced(handler, on_save=self.__after_save))
            self.__is_in_loop = True
            try:
                return super()._inner_training_loop(*args, **kwargs)
            finally:
                self.__epochs, self.__is_in_loop = None, False

    def __as_in_stock(self, name: str, *args: Any) -> Any:
        """Calls one of the `_LOOP_METHODS` as the script defines it, in a class or on this object."""
        self.__is_in_loop = False
        try:
            return self.__overrides[name](*args)
        finally:
            self.__is_in_loop = True

    # The samples

    def get_train_dataloader(self) -> Any:
        if not self.__is_in_loop:
            return super().get_train_dataloader()
        if self.__loader is not None:
            return self.__as_in_stock("get_train_dataloader")
        self.__ranks = ranks = requested_ranks() or (implied_ranks() if self.__takes_all_gpus() else None)
        batch_size = self.args.train_batch_size
        compat.set_loader_batch_size(self, batch_size)
        with contextlib.ExitStack() as changes:
            if self.__generation is not None:
                layout = changes.enter_context(self.__generation.building_loader(ranks))
            else:
                layout = StepLayout(ranks=ranks, accumulation=self.__accumulation, sums_batches=True, may_sort=True)
            changes.enter_context(showing_script_seed())
            changes.enter_context(leaving_streams_unprepared(self.accelerator))
            loader = self.__loader = self.__as_in_stock("get_train_dataloader")
        if has_length(loader) and not reads_chosen_samples(loader):
            self.__loader = IteratedLoader(loader, len(loader), [loader])
        self.__layout = dataclasses.replace(layout, adapted=type(self).__name__ if isinstance(self, Unchanged) else None)
        # Each of the batches that the Trainer counts stands for this many of the loader's.
        merged = layout.batches // self.args.gradient_accumulation_steps
        if merged == 1 or self.__is_endless:
            return loader
        numbers = range(math.ceil(len(loader) / merged))
        return DataLoader(range(self.num_examples(loader)), batch_sampler=[[number] for number in numbers])  # type: ignore[arg-type]

    @property
    def __is_endless(self) -> bool:
        """The Trainer repeats a stream without a length until max_steps, which the job counts as one epoch."""
        return isinstance(self.__loader.dataset, IterableDataset) and not hasattr(self.__loader.dataset, "__len__")

    # The loops

    def _init_training_state(self, *args: Any, **kwargs: Any) -> tuple[int, int]:
        epoch, batches = super()._init_training_state(*args, **kwargs)
        self.__start = Start(self.state.global_step, epoch, batches // self.args.gradient_accumulation_steps)
        # The job decides which epochs run.
        return 0, 0

    def __begin_epoch(self, run_hooks: Callable[..., Any], *args: Any) -> Any:
        is_first = self.__epochs is None
        if self.__epochs is None:
            self.__attach()
            self.job.trainer.defers_result = self.args.load_best_model_at_end and not self.job.is_split
            self.__changes.callback(self.job.trainer.save_deferred_result)
            self.__epochs = self.job.epochs(1 if self.__is_endless else self.state.num_train_epochs, max_steps=self.state.max_steps)
        self.__epoch = next(self.__epochs, None)
        if is_first:
            self.__continue_at_step()
        elif self.__epoch is not None:
            self.job.follow_draws(self.__progress.draws.draw)
        if self.__epoch is None or self.__progress.start.epoch + self.__epoch >= self.state.num_train_epochs:
            self.__epoch = None
            return self.control
        return run_hooks(*args)

    def _run_epoch(self, *, steps_in_epoch: int, **settings: Any) -> None:
        if self.__epoch is None:
            self.control.should_training_stop = True
            return
        start = self.__progress.start
        skipped = start.skipped if self.__epoch == 0 else 0
        steps_per_epoch = self.state.max_steps if self.__is_endless else None
        steps = self.job.steps_with(self.__loader, dataclasses.replace(self.__layout, steps_per_epoch=steps_per_epoch, first_step=skipped))
        first = next(steps, None)
        if first is None:
            self.control.should_training_stop = True
            return
        self.__steps = itertools.chain([first], steps)
        # A trainer that joins in the middle of an epoch continues as if it resumed from a checkpoint.
        epoch = start.epoch + self.__epoch
        numbers: DataLoader[int] = DataLoader(range(steps_in_epoch), generator=Generator())  # type: ignore[arg-type]
        settings |= {"resume_from_checkpoint": "", "epoch": epoch, "epochs_trained": epoch, "train_dataloader": numbers}
        settings["steps_trained_in_current_epoch"] = (skipped + first.index) * self.args.gradient_accumulation_steps
        with contextlib.ExitStack() as self.__until_first_step:
            self.__until_first_step.enter_context(replaced(self.args, ignore_data_skip=False))
            super()._run_epoch(steps_in_epoch=steps_in_epoch, **settings)

    def __takes_all_gpus(self) -> bool:
        """Whether the stock Trainer would copy the model to each GPU. It does not copy one that `device_map` has spread over them."""
        if not isinstance(self, Unchanged) or self.args.use_cpu:
            return False
        return not any(_SPREADS_MODEL.search(line) for line in user_source_lines())

    def __attach(self) -> None:
        # The Trainer itself saves the first of these with a model.
        processors = [*filter(is_processor, [self.processing_class, getattr(self.data_collator, "tokenizer", None)])][:1]
        optimizer = getattr(self.optimizer, "optimizer", self.optimizer)
        objects = [self.model, *_trained_losses(self), optimizer, self.lr_scheduler, *filter(None, [self.accelerator.scaler]), *processors]
        self.__progress = TrainerProgress(self, self.__start, objects)
        # The check would cut a prompt's group of completions.
        self.job = attach(*objects, self.__progress, ranks=self.__ranks, check=self.__generation is None)
        self.job.settle_state = self.__progress.own.take_from_main
        self.job.trainer.validates_result = True
        self.__writes = MainWrites(self.job)
        self.__evaluation = DividedEvaluation(self)
        self.__labels = LabelCounts(is_used=True if self.job.is_split else None)
        shares_logs = self.__progress.own.may_call("log") and takes_steps_together() and not self.job.is_split
        self.__work = WorkCounter(
            self,
            self.__progress.shares_metrics,
            shares_logs,
            super()._track_num_input_tokens,
            lambda given: self.__with_label_count(given)[0],
        )
        if self.job.is_split and self.args.load_best_model_at_end:
            raise UsageError("the Trainer writes no checkpoints of a split model; replace load_best_model_at_end with --keep-best")
        if self.job.is_split and self.__generation is not None:
            raise UsageError("the parts of a split model cannot generate completions of their own; omit --shard and --pipeline")
        if isinstance(self, Unchanged) and self.job.ranks is None and self.args.device.type == "cuda":
            advise_ranks()
        if is_on_trainer():
            compat.ignore_sigterm(self)

    def __continue_at_step(self) -> None:
        state, start = self.state, self.__progress.start
        check_replaced(self.__missing_checkpoint, self.__progress.is_loaded)
        is_finished = start.epoch >= state.num_train_epochs
        start.check(is_finished)
        if start.skipped > 0 and isinstance(self.__loader.dataset, IterableDataset):
            raise UsageError("the script's checkpoint is in the middle of a stream; set ignore_data_skip, or use mesh train --resume")
        if start.step > 0 and self.job.is_split:
            raise UsageError("a split model cannot start from the Trainer's checkpoint; load only its weights, or use mesh train --resume")
        counts_labels = self.__generation is None and (self.model_accepts_loss_kwargs or self.compute_loss_func is not None)
        self.__terms = AuxiliaryTerms(self.job, self.__labels, self.__count_labels if counts_labels else None)
        self.job.number_epochs_from(start.epoch)
        self.job.follow_step(self.__set_step)
        if is_finished and self.__epoch is not None:
            end_without_training(self.job, self.__loader, self.__layout)

    def __set_step(self, step: int) -> None:
        state, start = self.state, self.__progress.start
        state.global_step = start.step + step
        compat.set_first_step(self, start.step)
        if not self.__progress.is_loaded:
            compat.set_logged_step(self, state.global_step)
        is_other_replica = self.job.scores.replicas_differ and state.best_global_step == state.global_step
        if self.__progress.saved_step == state.global_step and not is_other_replica:
            last_file = os.path.join(self.__progress.checkpoint_at(state.global_step), "trainer_state.json")
            self.__writes.do(lambda: None if os.path.exists(last_file) or self.job.step != step else self.__write_checkpoint())

    # A step

    def get_batch_samples(self, *_: Any, **named: Any) -> Any:
        """Waits for the next step. The Trainer gets empty batches, and only `training_step` sees the samples."""
        if not self.__is_in_loop:
            return super().get_batch_samples(*_, **named)
        self.__until_first_step.close()
        self.__step: Step | None = next(self.__steps, None)
        if self.__step is None:
            self.__is_cut_short = self.control.should_training_stop = True
            return [], None
        self.__follow_main()
        _iterator, count, _device = _
        return [{}] * count, None

    def training_step(self, model: Any, *_: Any, **named: Any) -> Any:
        """The first of the Trainer's batches in a step computes all of them."""
        if not self.__is_in_loop:
            return super().training_step(model, *_, **named)
        step = self.__step
        assert step is not None
        if not step.is_complete:
            with self.__progress.own.in_step(self.job):
                work = self.__compute(step, model)
            self.__follow_main()
            for values in work.logs:
                self.log(values)
            if work.logs:
                self.__progress.take_from_main(self.job)
        return loss_on(self.args.device, step.loss / self.current_gradient_accumulation_steps)

    def __compute(self, step: Step, model: Any) -> Work:
        training_step = functools.partial(self.__as_in_stock, "training_step")
        progress, watched = self.__progress, self.__writes.watch(step)
        if self.__generation is not None:
            work = self.__generation.compute_step(step, watched, lambda batch: training_step(model, batch, None), progress.shares_metrics)
            progress.add_work(work)
            return work
        by_attempt: dict[int, Work] = defaultdict(Work)
        self.__work.begin_step(lambda: by_attempt[step.attempts])
        self.__compute_batches(step, watched, model, by_attempt)
        work = self.__work.total(by_attempt[step.attempts])
        progress.add_work(work)
        return work

    def __compute_batches(self, step: Step, micro_batches: Iterable[Any], model: Any, by_attempt: dict[int, Work]) -> None:
        for given in micro_batches:
            computing = self.job.runner.computing
            assert computing is not None
            batches = computing.weights.summed_batches
            batch, labels = self.__with_label_count(given)
            if labels is None and self.job.runner.gets_weights:
                step.default_weight = computing.weights.default_weight(computing.micro_batch, given)
            if labels is None or not self.__labels.is_used:
                count_batches_equally(self.job, step, given)
            work = Work() if step.is_trial or computing.micro_batch.is_filler else by_attempt[step.attempts]
            # As in one process, `sync_gradients` is true for the step's last batch, whichever trainers compute it.
            is_last = step.batch_index // (self.job.ranks or 1) >= self.current_gradient_accumulation_steps - 1
            is_first = self.__progress.own.is_first_process(self.job)
            with (
                replaced(self.accelerator.gradient_state, sync_gradients=is_last),
                replaced(self.state, is_world_process_zero=is_first, is_local_process_zero=is_first),
                self.__terms.offering(computing, labels) as count,
                replaced(self, current_gradient_accumulation_steps=batches),
                self.__work.counting(work, computing, batch),
                tracing_gathered(self.accelerator, computing),
            ):
                self.__as_in_stock("training_step", model, batch, count)
            self.job.runner.gets_weights = labels is not None and bool(self.__labels.is_used)

    def __with_label_count(self, given: Any) -> tuple[Any, Any]:
        (batch,), labels = self.__as_in_stock("get_batch_samples", iter([given]), 1, self.args.device)
        return batch, labels

    def __count_labels(self, given: Any) -> float:
        return float(self.__with_label_count(given)[1] or 0)

    def _track_num_input_tokens(self, *_: Any) -> None:
        """The Trainer's batches are empty, so the step has counted the tokens itself."""

    def _finalize_training(self, *args: Any) -> Any:
        if self.__epochs is None:
            # The script has asked for no epoch.
            return super()._finalize_training(*args)
        self.job.runner.check_at_end(lambda step: self.__compute_batches(step, step, self.model_wrapped, {}))
        self.job.end_loops()
        self.__progress.draws.draw()
        self.__follow_main()
        self.__writes.catch_up()
        self.__progress.forget_lost_checkpoint(self.job)
        if self.job.is_asynchronous:
            self.__evaluate_final_model()
        self.__epochs = None
        if not self.job.trainer.is_main:
            # This trainer is on its way to a later training of the script, whose checkpoints may have replaced this one's.
            has_best = self.args.load_best_model_at_end and os.path.isdir(self.state.best_model_checkpoint or "")
            self.__changes.enter_context(replaced(self.args, load_best_model_at_end=has_best, save_total_limit=None))
        best = self.state.best_model_checkpoint if self.args.load_best_model_at_end else None
        if best is not None and not os.path.isdir(best):
            raise UsageError(f"the best checkpoint {best} has not reached this trainer; put output_dir inside the project's folder")
        output = super()._finalize_training(*args)
        if best is not None:
            self.job.replace_result(self.__progress.score_of_best(self.__score_name))
        return output

    def _load_rng_state(self, *_: Any) -> None:
        """The job derives the random state from its seed and the samples."""

    # Logs, evaluations and checkpoints

    def is_world_process_zero(self) -> bool:
        return self.__epochs is None or self.__progress.own.is_first_process(self.job)

    def is_local_process_zero(self) -> bool:
        return self.is_world_process_zero()

    def __follow_main(self) -> None:
        self.state.is_world_process_zero = self.state.is_local_process_zero = self.job.trainer.is_main
        if self.job.trainer.is_main:
            self.__reports.start(is_first_step=self.state.global_step == 0)

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> None:
        # The job has ended within an epoch. A further checkpoint could replace the best one that a resumed run will expect.
        if self.__is_cut_short:
            return
        self.__log_save_evaluate = functools.partial(super()._maybe_log_save_evaluate, *args, **kwargs)
        if self.job.is_asynchronous and self.state.global_step >= self.state.max_steps:
            # These follow once the replicas have been merged.
            self.control.should_evaluate = self.control.should_save = False
        self.__progress.take_control_from_main(self.job)
        if self.control.should_evaluate and self.job.trainer.has_outdated_weights():
            self.control.should_evaluate = False
        adds_to_history = self.control.should_log or self.control.should_evaluate
        self.__progress.forget_lost_checkpoint(self.job)
        self.__earlier_best = (self.state.best_metric, self.state.best_global_step)
        if not self.control.should_evaluate:
            self.__log_save_evaluate()
        elif self.job.scores.decide(self.__validate):
            self.control.should_training_stop = True
        if adds_to_history:
            self.__progress.take_from_main(self.job)

    def __validate(self) -> bool:
        """Logs, evaluates and saves. Returns whether the evaluation has asked to stop."""
        assert self.__log_save_evaluate is not None
        self.__evaluation_stops = False
        with self.__writes.of_scored_weights():
            self.__log_save_evaluate()
        return self.__evaluation_stops

    @property
    def __score_name(self) -> str:
        return "eval_" + (self.args.metric_for_best_model or "loss").removeprefix("eval_")

    def __evaluate_final_model(self) -> None:
        if self.__log_save_evaluate is None:
            return
        self.control.should_log = False
        self.control.should_evaluate = self.args.eval_strategy != "no"
        self.control.should_save = self.args.save_strategy in ("steps", "epoch")
        self.__earlier_best = (self.state.best_metric, self.state.best_global_step)
        self.__log_save_evaluate()

    def log(self, logs: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        if hasattr(self, "job") and self.__work.puts_off(logs):
            return
        values, known = dict(logs), len(self.state.log_history)
        super().log(logs, *args, **kwargs)
        if hasattr(self, "job"):
            # A subclass adds its own values, such as the rewards.
            for entry in self.state.log_history[known:]:
                values |= {name: value for name, value in entry.items() if name not in ("step", "epoch")}
            self.job.log(numbers_in(values))

    def evaluation_loop(self, dataloader: Any, description: str, prediction_loss_only: Any = None, *args: Any, **kwargs: Any) -> Any:
        if self.__epochs is not None and self.control.should_evaluate:
            self.__progress.add_evaluation(dataloader)
        # After the last epoch there is only one trainer, and a script may call predict() on the main one alone.
        is_shared = self.__epochs is not None and self.control.should_evaluate and is_on_trainer()
        with self.__evaluation.in_stock_loop() if is_shared else contextlib.nullcontext():
            if args:
                return super().evaluation_loop(dataloader, description, prediction_loss_only, *args, **kwargs)
            # The Trainer passes these by name, which the method of a subclass may rely on.
            return super().evaluation_loop(dataloader, description=description, prediction_loss_only=prediction_loss_only, **kwargs)

    def _evaluate(self, *args: Any, **kwargs: Any) -> Any:
        had_stopped = self.control.should_training_stop
        metrics = super()._evaluate(*args, **kwargs)
        if self.__epochs is not None and self.job.scores.replicas_differ and not had_stopped:
            self.__evaluation_stops = self.control.should_training_stop
            self.control.should_training_stop &= self.job.trainer.is_main
        name = self.__score_name
        if self.__epochs is not None and name in metrics:
            self.job.score(metrics[name], name, higher_is_better=bool(self.args.greater_is_better))
        return metrics

    def _save_checkpoint(self, *_: Any, **__: Any) -> None:
        """The job has checkpoints of its own, and no trainer of a split model has the whole state for one of the Trainer's."""
        if self.job.is_split:
            return
        state = self.state
        self.store_flos()
        if self.job.is_asynchronous and self.__earlier_best == (state.best_metric, state.global_step):
            # Other weights have had the best score at this step, such as one replica's before the final merge.
            if state.best_model_checkpoint == self.__progress.checkpoint_at(state.global_step):
                return
            if self.job.trainer.is_stopped:
                state.best_global_step = None
        self.__progress.saved_step = state.global_step
        if state.best_global_step == state.global_step:
            state.best_model_checkpoint = self.__progress.checkpoint_at(state.global_step)
        self.__writes.do(self.__write_checkpoint)

    def __after_save(self, arguments: Any, state: Any, control: Any) -> Any:
        """A callback expects to find the checkpoint, which only the main trainer has."""

        def run_hooks() -> None:
            with self.__progress.own.diverging("changes in on_save, which only the main trainer runs, so it starts anew on the next one"):
                self.__hooks.run("on_save", self.callback_handler.call_event, "on_save", arguments, state, control)

        control.should_save = False
        if not self.job.is_split:
            self.__writes.do(run_hooks)
        self.__progress.take_control_from_main(self.job)
        return control

    def __write_checkpoint(self) -> None:
        self.__follow_main()
        with replaced(self.args, gradient_accumulation_steps=self.__accumulation):
            super()._save_checkpoint(self.model_wrapped, None)


class Trainer(TrainerMixin, transformers.Trainer):  # type: ignore[misc]
    """Replaces `transformers.Trainer`.

    Example::

        trainer = gradmesh.hf.Trainer(model, TrainingArguments("out"), train_dataset=dataset)
        trainer.train()
    """


def _trained_losses(trainer: Any) -> list[nn.Module]:
    """A loss of sentence-transformers can have parameters of its own, which the optimizer trains with the model's."""
    loss = getattr(trainer, "loss", None)
    known = {id(parameter) for parameter in trainer.model.parameters()}
    modules = [value for value in (loss.values() if isinstance(loss, dict) else [loss]) if isinstance(value, nn.Module)]
    return [module for module in modules if any(p.requires_grad and id(p) not in known for p in module.parameters())]
