"""Runs Lightning's loop on the epochs and steps of a job."""

import contextlib
import copy
import dataclasses
import functools
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from gradmesh_engine.compat import lightning as compat
from gradmesh_engine.compat.patching import replaced
from gradmesh_engine.compat.torch import BatchNorm
from gradmesh_engine.interface import (
    Job,
    MainWrites,
    Step,
    StepLayout,
    StepLogs,
    UsageError,
    data_loader_in,
    is_on_trainer,
    job_settings,
    logger,
    numbers_in,
    report_difference,
)

from .._adapters.common import (
    Start,
    Unchanged,
    advise_ranks,
    agreed_checkpoint,
    check_replaced,
    checksums,
    count_batches_equally,
    end_without_training,
    missing_checkpoint,
    takes_steps_together,
)
from .._adapters.own_code import assigned_names, own_classes, own_methods
from .._attach import attach
from ._batches import HOOK, HookedBatches
from ._checks import check_schedules, check_trainer, hook_owners
from ._hooks import BatchSettings, hooks_with_batch, prepare_once, watch_between_batches
from ._loaders import NO_SAMPLES, EarlyStart, StandIn, as_one_loader, has_length, loader_for_job, original_of, put_back_loaders
from ._logs import Entry, LogRecorder, MainLoggers, joined, merged, open_shared_runs, postpone_config_savers
from ._monitors import Monitors
from ._outputs import BatchOutputs
from ._state import TrainerProgress
from ._validation import DividedValidation, may_divide
from ._world import world_of

_strategies: Any = compat.imported("strategies")
# The most epochs that a job may have. They stand for a training that only a callback ends.
_MAX_EPOCHS = 1_000_000
_SYNC_NEEDS = (
    "sync_batchnorm needs all trainers to compute one batch together, without accumulation, --ranks, local steps or a split model; "
    "turn it off, or use mesh run"
)


class Strategy(_strategies.SingleDeviceStrategy):  # type: ignore[misc]
    """Pass it as `Trainer(strategy=Strategy())`. The training loader's batch size is that of all trainers together.

    With `--ranks N`, it is that of each of N processes instead, as with `strategy="ddp"`. This class's own names start with two
    underscores, so that they cannot collide with Lightning's.

    Example::

        trainer = lightning.Trainer(max_epochs=10, strategy=gradmesh.lightning.Strategy())
        trainer.fit(module, loader)
    """

    job: Job | None = None
    """The attached job. It exists once training has begun."""

    def __init__(self, device: str | None = None) -> None:
        super().__init__(device or ("cuda:0" if torch.cuda.is_available() else "cpu"))
        # Whether the job is in its loops. The code after them runs on one trainer, as in a single process.
        self.__is_training = False
        self.__changes = contextlib.ExitStack()

    def __getstate__(self) -> dict[str, Any]:
        """A copy belongs to no job."""
        return {name: value for name, value in super().__getstate__().items() if name != "job" and not name.startswith("_Strategy__")}

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        self.__is_training = False
        self.__changes = contextlib.ExitStack()

    @property
    def __trainer(self) -> Any:
        return self.lightning_module.trainer

    # The start and the end

    def setup_environment(self) -> None:
        super().setup_environment()
        trainer = self.__trainer
        if is_on_trainer():
            self.__changes.enter_context(compat.ignoring_signals(trainer))
            self.__changes.enter_context(compat.preparing_data_with(trainer, functools.partial(prepare_once, trainer)))
        if trainer.state.fn == "fit":
            self.__resumed: tuple[int, int, int] | None = None
            self.__early_start: EarlyStart | None = None
            self.__changes.enter_context(compat.resuming_with(trainer, self.__resume))
            self.__changes.callback(put_back_loaders, trainer)
            self.__changes.enter_context(compat.changing_training_loaders(trainer, as_one_loader))
            self.__config_savers = postpone_config_savers(trainer) if is_on_trainer() else []
            open_shared_runs(trainer)
            # Lightning would start the loggers now, on all trainers.
            self.__logs_hyperparameters = getattr(trainer, "enable_autolog_hparams", True)
            self.__changes.enter_context(compat.postponing_hyperparameters(trainer))
            self.__changes.callback(compat.set_rank, True)
            compat.set_rank(not is_on_trainer())

    def __resume(self, load: Callable[..., None], path: Any = None, **options: Any) -> None:
        path = agreed_checkpoint(path)
        self.__missing_checkpoint = missing_checkpoint(path)
        load(None if self.__missing_checkpoint else path, **options)
        self.__resumed = compat.take_loaded_counters(self.__trainer)

    def __start(self) -> Start:
        trainer = self.__trainer
        step, epoch, batches = self.__resumed or (trainer.global_step, trainer.current_epoch, 0)
        if batches >= trainer.num_training_batches:
            return Start(step, epoch + 1)
        return Start(step, epoch, batches // trainer.accumulate_grad_batches)

    def barrier(self, name: str | None = None, *args: Any, **kwargs: Any) -> None:
        if name == "pre_setup" and self.__trainer.state.fn == "fit":
            compat.set_rank(True)

    def process_dataloader(self, dataloader: Any) -> Any:
        trainer = self.__trainer
        dataloader = original_of(dataloader)
        if not trainer.training:
            is_divided = trainer.state.fn == "fit" and is_on_trainer() and may_divide(trainer) and has_length(dataloader)
            return StandIn(dataloader, len(dataloader), self.__validation_batches) if is_divided else dataloader
        ranks = world_of(self).ranks or 1
        if has_length(dataloader):
            count = len(dataloader)
        elif isinstance(trainer.limit_train_batches, int):
            count = trainer.limit_train_batches * ranks
        else:
            raise UsageError("the training loader has no length; set limit_train_batches to the number of batches in an epoch")
        self.__loader = loader_for_job(dataloader, count)
        self.__batches = math.ceil(count / ranks)
        is_first_pass = not self.__is_training and self.__resumed is None and trainer.current_epoch == 0
        is_plain = self.__loader is dataloader and isinstance(dataloader, DataLoader) and dataloader.generator is None
        if is_first_pass and is_plain:
            self.__early_start = EarlyStart(dataloader)
        return StandIn(dataloader, self.__batches, lambda _stand_in: self.__run_epoch())

    def on_train_start(self) -> None:
        module, trainer = self.lightning_module, self.__trainer
        check_trainer(trainer, has_one_device=world_of(self).has_one_device)
        schedulers = [config.scheduler for config in self.lr_scheduler_configs]
        scalers = filter(None, [getattr(self.precision_plugin, "scaler", None)])
        objects = [module, *self.optimizers, *schedulers, *scalers]
        self.__recorder = LogRecorder(module)
        self.__changes.enter_context(self.__recorder.installed())
        self.__progress = TrainerProgress(trainer, self.__start(), objects, self.__recorder.metrics)
        self.job = job = attach(*objects, self.__progress, ranks=world_of(self).ranks)
        job.settle_state = self.__progress.own.take_from_main
        if job.is_split and _averagers(trainer):
            raise UsageError("Lightning cannot average the weights of a split model; remove the callback, or omit --shard and --pipeline")
        self.__writes = MainWrites(job)
        job.trainer.validates_result = True
        self.__monitors = Monitors(trainer, job, self.__writes)
        if job.scores.replicas_differ:
            self.__changes.enter_context(self.__monitors.installed())
        self.__parameters = list(module.parameters())
        self.__validation = DividedValidation(trainer, job, self.__recorder, super().validation_step)
        self.__loggers = MainLoggers(trainer, self.__writes, self.__logs_hyperparameters, self.__config_savers)
        for own in trainer.loggers:
            self.__changes.enter_context(compat.redirecting_metrics(own, self.__loggers.log_metrics))
        self.__changes.enter_context(compat.ending_epochs_with(trainer, self.__end_epoch))

        self.__accumulation = trainer.accumulate_grad_batches
        self.__prepare_hooks(job)
        steps_per_epoch = math.ceil(trainer.num_training_batches / self.__accumulation)
        max_steps = trainer.max_steps if trainer.max_steps > 0 else None
        max_epochs = compat.epochs_with_steps(trainer, _averagers(trainer))
        if max_epochs < 0:
            max_epochs = _MAX_EPOCHS if max_steps is None else math.ceil(max_steps / steps_per_epoch)
        self.__epoch_count = max_epochs
        check_schedules(trainer, min(max_epochs, math.ceil((max_steps or _MAX_EPOCHS * steps_per_epoch) / steps_per_epoch)))
        if self.__resumed is None and trainer.current_epoch > 0:
            self.__progress.draws.add_unused(self.__loader)
            self.__progress.draws.draw()
        if self.__early_start is not None:
            self.__early_start.hand_to(job)
        self.__epochs = job.epochs(self.__epoch_count, max_steps=max_steps)
        self.__is_training, self.__is_cut_short = True, False
        epoch = next(self.__epochs, None)
        start = self.__progress.start
        check_replaced(self.__missing_checkpoint, self.__progress.epoch is not None)
        is_finished = start.step > 0 and (start.epoch >= self.__epoch_count or start.step >= (max_steps or math.inf))
        start.check(is_finished)
        if start.step > 0 and job.is_split:
            raise UsageError("a split model cannot start from Lightning's checkpoint; load only its weights, or use mesh train --resume")
        self.job.number_epochs_from(start.epoch)
        epoch = None if epoch is None else start.epoch + epoch
        # A trainer that joins starts with Lightning's counters at zero.
        first_epoch = next(known for known in (epoch, self.__progress.epoch, self.__epoch_count) if known is not None)
        compat.continue_in_epoch(trainer, first_epoch)
        job.follow_step(self.__set_step)
        self.__loggers.first_step = start.step
        # The loggers start at the first step. A trainer that shares the folder would otherwise find theirs, and choose the next version.
        compat.set_rank(job.trainer.is_main)
        if is_finished:
            # Lightning would have skipped its loop, whose end overwrites the last checkpoint.
            self.__changes.enter_context(replaced(trainer.fit_loop, on_run_end=lambda: None))
        if is_finished and epoch is not None:
            end_without_training(job, self.__loader, self.__layout())
        if is_finished or epoch is None:
            self.__end_job()

    def __prepare_hooks(self, job: Job) -> None:
        module, trainer = self.lightning_module, self.__trainer
        self.__changes.enter_context(compat.transferring_all_but(module, NO_SAMPLES))
        self.__changes.enter_context(compat.timing_validation_with(trainer, self.reduce_boolean_decision))
        classes = [kind for owner in hook_owners(trainer) for kind in own_classes(owner)]
        self.__may_stop = takes_steps_together() and any("should_stop" in assigned_names(kind) for kind in classes)
        self.__changes.enter_context(compat.around_validation(trainer, self.__follow_stop))
        self.__hooks_with_batch = hooks_with_batch(trainer)
        has_whole_batches = not (job.is_asynchronous or isinstance(data_loader_in(self.__loader).dataset, IterableDataset))
        if not has_whole_batches:
            for name in self.__hooks_with_batch - {HOOK}:
                report_difference(
                    f"{name} gets an empty tensor for the batch of a stream or of an asynchronous strategy; use it in training_step"
                )
            self.__hooks_with_batch = set()
        self.__hooked = HookedBatches(self, job, has_whole_batches)
        self.__changes.callback(self.__hooked.close)
        self.__watches_gradients = any("on_after_backward" in own_methods(owner) for owner in hook_owners(trainer))
        self.__outputs = BatchOutputs(trainer, job)
        self.__settings: BatchSettings | None = BatchSettings(trainer)
        self.__model_watch = None if job.is_split else watch_between_batches(trainer)
        self.__last_batch: tuple[int, int] | None = None
        self.__syncs_batch_norm = False
        if world_of(self).takes_all_devices and job.ranks is None and self.root_device.type == "cuda":
            advise_ranks()
        if not (compat.syncs_batch_norm(trainer) and is_on_trainer() and any(isinstance(own, BatchNorm) for own in module.modules())):
            return
        if self.__accumulation > 1 or job.ranks is not None or job.is_split or not takes_steps_together():
            report_difference(_SYNC_NEEDS)
            return
        self.__syncs_batch_norm = True
        if job_settings().local_batch_norm:
            logger.warning("--local-batch-norm has no effect, because the script sets sync_batchnorm; remove one of them")

    def __follow_stop(self) -> None:
        """A script's hook may decide by the clock, or only on the main trainer."""
        if self.__may_stop:
            self.__trainer.should_stop = self.reduce_boolean_decision(self.__trainer.should_stop)

    def __end_job(self) -> None:
        assert self.job is not None
        trainer = self.__trainer
        self.job.runner.check_at_end(self.__compute_trials)
        self.job.end_loops()
        self.__progress.draws.draw()
        self.__is_training = False
        self.__loggers.follow(self.job.trainer.is_main)
        self.__writes.catch_up()
        if self.job.scores.replicas_differ:
            self.__monitors.forget_lost_checkpoints()
        if self.job.is_asynchronous:
            self.__validate_final_model()
        if trainer.current_epoch < self.__epoch_count or trainer.max_epochs < 0:
            trainer.should_stop = True
            self.__changes.enter_context(replaced(trainer.fit_loop, min_epochs=0))
            self.__changes.enter_context(replaced(trainer.fit_loop.epoch_loop, min_steps=None))

    def __validate_final_model(self) -> None:
        """The last validation and checkpoint were those of one replica, and an epoch that the job has cut short has had neither."""
        trainer = self.__trainer
        for callback in trainer.checkpoint_callbacks:
            compat.forget_saved_step(callback)
        if trainer.enable_validation:
            trainer.validating = True
            trainer.fit_loop.epoch_loop.val_loop.run()
            trainer.training = True
        for callback in trainer.checkpoint_callbacks:
            callback.on_train_epoch_end(trainer, self.lightning_module)

    def on_train_end(self) -> None:
        assert self.job is not None
        trainer = self.__trainer
        # These may have given the module other weights, such as their average.
        if _averagers(trainer) or any(
            compat.has_own_hook(value, "on_train_end".__eq__) for value in (self.lightning_module, *trainer.callbacks)
        ):
            self.job.replace_result()

    def teardown(self) -> None:
        self.__is_training = False
        self.__changes.close()
        super().teardown()

    # An epoch

    def __layout(self) -> StepLayout:
        batches, ranks = self.__trainer.num_training_batches, world_of(self).ranks
        limits: dict[str, Any] = {}
        if not isinstance(data_loader_in(self.__loader).dataset, IterableDataset):
            limits["max_batches"] = batches * (ranks or 1) if batches < self.__batches else None
        elif batches < self.__batches or not has_length(self.__loader):
            limits["steps_per_epoch"] = math.ceil(batches / self.__accumulation)
        layout = StepLayout(ranks=ranks, accumulation=self.__accumulation, shrinks_short_step=True, stops_at_length=True, **limits)
        layout = dataclasses.replace(layout, may_sync_batch_norm=self.__accumulation == 1)
        # Hooks expect the rows of a batch and of its outputs in the loader's order.
        layout = dataclasses.replace(layout, may_pick=not self.__hooked.has_hooks, may_sort=not self.__outputs.are_read)
        adapted = "Lightning's Trainer" if isinstance(self, Unchanged) else None
        return dataclasses.replace(layout, adapted=adapted, syncs_batch_norm=self.__syncs_batch_norm)

    def __run_epoch(self) -> Iterator[Any]:
        if not self.__is_training:
            yield from self.__loader
            return
        assert self.job is not None
        trainer, ranks = self.__trainer, self.job.ranks
        if trainer.accumulate_grad_batches != self.__accumulation:
            raise UsageError("accumulate_grad_batches has changed, but the job's steps must keep their size; remove its scheduler")
        batches = trainer.num_training_batches
        # Lightning completes a resumed epoch with the first batches of a new order.
        start = self.__progress.start
        skipped = start.skipped if trainer.current_epoch == start.epoch else 0
        self.__steps = self.job.steps_with(self.__loader, self.__layout())
        for step in self.__steps:
            self.__step = self.__writes.watch(step)
            self.__loggers.follow(self.job.trainer.is_main)
            done = (skipped + step.index) * self.__accumulation
            compat.skip_first_batches(trainer, done)
            for index in range(min(self.__accumulation, batches - done)):
                self.__index_in_step = index * (ranks or 1)
                yield self.job.whole_batch(step, self.__index_in_step) if self.__hooks_with_batch else NO_SAMPLES
        # Lightning asks for more batches than the job has only if the job ends early.
        self.__is_cut_short = True

    def __set_step(self, step: int) -> None:
        first = self.__progress.start.step
        compat.continue_at_step(self.__trainer, first + step)
        self.__loggers.is_resumed = self.__progress.step > first

    def __end_epoch(self, run_hooks: Callable[[], None]) -> None:
        """Takes the place of the end of Lightning's epoch, so that the job has ended before the callbacks' `on_train_end`."""
        if not self.__is_training:
            return run_hooks()
        # A further checkpoint could replace the best one that a resumed run will expect.
        if not self.__is_cut_short:
            run_hooks()
            self.__follow_stop()
            self.__progress.epoch_logs = []
            # The epoch's means arrive after its validation.
            self.__take_metrics_from_main()
        has_stopped = self.__is_cut_short or compat.stops_early(self.__trainer)
        if self.__progress.start.step > 0:
            # The job's limits count from its own first step.
            trainer = self.__trainer
            has_stopped |= trainer.current_epoch >= self.__epoch_count or 0 < trainer.max_steps <= trainer.global_step
        if has_stopped or next(self.__epochs, None) is None:
            self.__end_job()
        elif self.job is not None:
            if compat.reloads_training_loader(self.__trainer):
                self.__progress.draws.add_unused(self.__loader)
            self.job.follow_draws(self.__progress.draws.draw)

    # A step

    def batch_to_device(self, batch: Any, *args: Any, **kwargs: Any) -> Any:
        batch = super().batch_to_device(batch, *args, **kwargs)
        if self.__is_training and self.__trainer.training and compat.is_the_caller():
            return self.__hooked.before_hooks(batch, self.__index_in_step)
        return batch

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if self.__is_training:
            self.__hooked.after_hooks(self.__step)

    def training_step(self, _empty: Any, *args: Any, **kwargs: Any) -> Any:
        """The first of Lightning's batches in a step computes all of them. Each then logs what belongs to it."""
        if not self.__is_training:
            return super().training_step(_empty, *args, **kwargs)
        step, progress = self.__step, self.__progress
        batch = (step.number, self.__trainer.fit_loop.batch_idx)
        if batch == self.__last_batch:
            raise UsageError("the optimizer calls its closure twice, but a step has one gradient; use mesh python, or attach() with phases")
        self.__last_batch = batch
        if not step.is_complete:
            if self.__hooked.is_changed:
                self.__used_settings = self.__settings.read() if self.__settings else set()
                self.__hooked.prepare_step(step)
                self.__check_settings()
            assert self.job is not None
            with progress.own.in_step(self.job):
                self.__compute(step, args, kwargs)
            self.__used_settings = self.__settings.read() if self.__settings else set()
        else:
            self.__check_settings()
            if self.__model_watch is not None:
                self.__model_watch.check()
        if progress.has_loaded_logs:
            progress.has_loaded_logs = False
            self.__recorder.log(progress.epoch_logs)
        index = self.__trainer.fit_loop.batch_idx % self.__accumulation
        entries = self.__logged.get(index, [])
        self.__recorder.log(entries)
        of_epoch = [entry | {"weight": entry["size"]} for entry in entries if "value" in entry and entry["options"].get("on_epoch")]
        progress.epoch_logs = merged(progress.epoch_logs + of_epoch)
        mean = torch.tensor(step.loss, device=self.root_device)
        return {**(self.__output if isinstance(self.__output, Mapping) else {}), **self.__outputs.of_batch(index), "loss": mean}

    def __check_settings(self) -> None:
        if self.__settings and (changed := self.__settings.read() - self.__used_settings):
            self.__settings = None
            report_difference(
                f"a hook changes '{min(changed)[0]}' between the accumulated batches of a step, which the trainers compute at once; "
                "derive it from batch_idx in training_step, or from global_step",
            )

    def __compute(self, step: Step, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        assert self.job is not None
        module, first_index = self.lightning_module, self.__trainer.fit_loop.batch_idx
        logged: list[tuple[int, int, list[Entry]]] = []

        def own_entries() -> list[tuple[int, list[Entry]]]:
            return [(index, entries) for attempt, index, entries in logged if attempt == step.attempts]

        self.__latest_call = ([first_index for _ in args], kwargs)
        # Ranks are never cut, and their batches count by their samples.
        cutting_job = self.job if self.job.ranks is None else None
        logs = self.job.runner.logs = StepLogs(value=own_entries)
        self.__output: Any = None
        self.__outputs.begin_step()
        # Lightning clears these only after `training_step`, and the job would keep those that a hook has changed since their use.
        for group in self.optimizers[0].param_groups:
            for parameter in group["params"]:
                parameter.grad = None
        for batch in step:
            count_batches_equally(self.job, step, batch)
            computing = self.job.runner.computing
            assert computing is not None
            batch = self.__hooked.for_training(computing, batch)
            if self.__syncs_batch_norm and not computing.is_only:
                raise UsageError(_SYNC_NEEDS)
            index = step.batch_index // (self.job.ranks or 1)
            with self.job.runner.normalizing():
                # The means of an epoch must not include the trials.
                with self.__recorder.recording(is_trial=step.is_trial):
                    self.__output = output = super().training_step(batch, *[first_index + index for _ in args], **kwargs)
                loss = output.get("loss") if isinstance(output, Mapping) else output
                self.__run_backward(step, loss)
            if step.is_trial:
                self.__recorder.entries(batch, loss, step.weight, cutting_job)
            elif not computing.micro_batch.is_filler:
                logged.append((step.attempts, index, self.__recorder.entries(batch, loss, step.weight, cutting_job)))
                self.__outputs.add(computing, output)
        self.__loggers.follow(self.job.trainer.is_main)
        if self.__model_watch is not None:
            self.__model_watch.begin()
        # A split model replaces its parameters.
        parameters = module.parameters() if self.job.is_split else self.__parameters
        self.__gradients = [(parameter, parameter.grad) for parameter in parameters if parameter.grad is not None]
        for parameter, _ in self.__gradients:
            parameter.grad = None
        self.__outputs.gather(step)
        by_index: dict[int, list[Entry]] = {}
        for own in self.job.gather(own_entries(), logs.rows):
            for index, entries in own:
                by_index.setdefault(index, []).extend(entries)
        self.__logged = {index: joined(entries, self.job) for index, entries in by_index.items()}

    def __compute_trials(self, step: Step) -> None:
        assert self.job is not None
        args, kwargs = self.__latest_call
        # A hook's changes of the batches cannot be repeated outside Lightning's loop.
        for batch in () if self.__hooked.is_changed else step:
            with self.job.runner.normalizing(), self.__recorder.recording(is_trial=True):
                output = super().training_step(compat.to_device(self, batch), *args, **kwargs)
                self.__run_backward(step, output.get("loss") if isinstance(output, Mapping) else output)

    def __run_backward(self, step: Step, loss: Any) -> None:
        if loss is None:
            step.weight = 0
            return
        module = self.lightning_module
        with compat.staying_in_hook(module):
            scaled = self.precision_plugin.pre_backward(loss, module)
            self.precision_plugin.backward(scaled, module, self.optimizers[0])

    def backward(self, closure_loss: torch.Tensor, *_args: Any, **_kwargs: Any) -> torch.Tensor:
        """Lightning clears the gradients after `training_step`, so they are put back here, before `on_after_backward`."""
        for parameter, gradient in self.__gradients:
            parameter.grad = gradient
        self.__gradients = []
        module = self.lightning_module
        is_watched = self.__watches_gradients and compat.is_accumulating(self.__trainer)
        before = checksums([parameter.grad for parameter in module.parameters()]) if is_watched else None
        self.precision_plugin.post_backward(closure_loss, module)
        if is_watched and checksums([parameter.grad for parameter in module.parameters()]) != before:
            self.__watches_gradients = False
            report_difference(
                "on_after_backward changes the gradients between the accumulated batches of a step, which the trainers compute at once; "
                "move that code to on_before_optimizer_step",
            )
        return closure_loss

    # Validation

    def __validation_batches(self, stand_in: StandIn) -> Iterator[Any]:
        return self.__validation.batches(stand_in) if self.__is_training else iter(stand_in.loader)

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        if self.__is_training:
            return self.__validation.step(*args, **kwargs)
        return super().validation_step(*args, **kwargs)

    def on_validation_end(self) -> None:
        if self.job is None:
            return
        trainer = self.__trainer
        metrics = self.__metrics()
        self.job.log(metrics)
        if not (self.__is_training or (self.job.is_asynchronous and trainer.state.fn == "fit")):
            return
        for loader in compat.validation_loaders(trainer):
            self.__progress.draws.add(original_of(loader))
        metrics = self.__take_metrics_from_main()
        monitors = [*trainer.checkpoint_callbacks, *trainer.early_stopping_callbacks]
        monitor = next((callback for callback in monitors if getattr(callback, "monitor", None) in metrics), None)
        if monitor is not None:
            self.job.score(metrics[monitor.monitor], monitor.monitor, higher_is_better=monitor.mode == "max")

    def __take_metrics_from_main(self) -> dict[str, float]:
        assert self.job is not None
        metrics: dict[str, float] = self.job.from_main(self.__metrics())
        self.__progress.metrics = metrics
        if self.__recorder.shares_metrics:
            self.__recorder.metrics.take_from_main(self.job)
        return metrics

    def __metrics(self) -> dict[str, float]:
        return {name: float(value) for name, value in numbers_in(self.__trainer.callback_metrics).items()}

    # What the main trainer decides and writes

    @property
    def is_global_zero(self) -> bool:
        return self.job is None or self.__progress.own.is_first_process(self.job)

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        return bool(self.job.from_main(bool(decision))) if self.job is not None and self.__is_training else decision

    def all_gather(self, tensor: torch.Tensor, *_args: Any, **_kwargs: Any) -> torch.Tensor:
        world = world_of(self)
        if (world.ranks or 1) > 1:
            world.warn(f"all_gather returns its argument, and not the tensors of {world.ranks} ranks; for those, use mesh run")
        return tensor

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Lightning's callbacks broadcast their decisions, and paths, which must stay each trainer's own."""
        return self.reduce_boolean_decision(obj) if isinstance(obj, bool) else obj

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        if self.__is_training and not self.is_global_zero and compat.is_accumulating(self.__trainer):
            # The optimizer is about to change the tensors.
            checkpoint = copy.deepcopy(checkpoint)
        self.__write(functools.partial(super().save_checkpoint, checkpoint, filepath, storage_options))

    def remove_checkpoint(self, filepath: Any) -> None:
        self.__write(functools.partial(super().remove_checkpoint, filepath))

    def __write(self, write: Callable[[], None]) -> None:
        # Reading a split model's tensors needs all parts of its replica, which may not become the main one at the same time.
        if self.job is not None and self.__is_training and not self.job.is_split:
            self.__writes.do(write)
        else:
            write()


compat.answer_sizes_with(Strategy, lambda name, strategy, caller: world_of(strategy).size(name, strategy, caller))


def _averagers(trainer: Any) -> list[Any]:
    kinds = (compat.WeightAveraging, compat.callbacks.StochasticWeightAveraging)
    return [own for own in trainer.callbacks if isinstance(own, kinds)]
