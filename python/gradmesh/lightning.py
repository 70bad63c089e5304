"""Lets `mesh train SCRIPT.py` run a script that uses Lightning's Trainer. See docs/train/frameworks.md."""

import contextlib
import copy
import functools
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import IterableDataset

from gradmesh_engine.compat import lightning as compat
from gradmesh_engine.compat.patching import replaced
from gradmesh_engine.compat.versions import LIGHTNING
from gradmesh_engine.data.reader import data_loader_in
from gradmesh_engine.errors import UsageError, logger
from gradmesh_engine.script.job import Job
from gradmesh_engine.script.logged import numbers_in
from gradmesh_engine.script.main import is_on_trainer, requested_ranks
from gradmesh_engine.script.main_writes import MainWrites
from gradmesh_engine.script.samples import StepLayout
from gradmesh_engine.script.step import Step

from ._attach import attach
from ._lightning_logs import Entry, LogRecorder, MainLoggers, merged
from ._lightning_state import TrainerProgress

_strategies: Any = compat.imported("strategies")


class _StandIn:
    """Stands for a loader. Lightning gets an empty tensor for each batch, and only the strategy sees the samples."""

    def __init__(self, loader: Any, count: int, iterate: Callable[[], Iterator[Any]]) -> None:
        self._loader, self._count, self._iterate = loader, count, iterate

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Any]:
        return self._iterate()

    @property
    def dataset(self) -> Any:
        return self._loader.dataset

    @property
    def batch_size(self) -> Any:
        return self._loader.batch_size


class Strategy(_strategies.SingleDeviceStrategy):  # type: ignore[misc]
    """Pass it as `Trainer(strategy=Strategy())`. The training loader's batch size is that of all trainers together.

    With `--ranks N`, it is that of each of N processes instead, as with `strategy="ddp"`. This class's own names start with two
    underscores, so that they cannot collide with Lightning's.
    """

    job: Job | None = None
    """The attached job. It exists once training has begun."""

    def __init__(self, device: str | None = None) -> None:
        super().__init__(device or ("cuda:0" if torch.cuda.is_available() else "cpu"))
        # Whether the job is in its loops. The code after them runs on one trainer, as in a single process.
        self.__is_training = False
        # What the batches of a divided validation have logged, of those that Lightning has yet to ask for.
        self.__validated: list[list[Entry]] = []
        self.__changes = contextlib.ExitStack()

    @property
    def __trainer(self) -> Any:
        return self.lightning_module.trainer

    # The start and the end

    def setup_environment(self) -> None:
        super().setup_environment()
        trainer = self.__trainer
        if trainer.state.fn == "fit":
            # Lightning would start the loggers now, on all trainers.
            self.__logs_hyperparameters = trainer.enable_autolog_hparams
            self.__changes.enter_context(replaced(trainer, enable_autolog_hparams=False))
            self.__changes.callback(compat.set_rank, True)
            compat.set_rank(not is_on_trainer())

    def barrier(self, name: str | None = None, *args: Any, **kwargs: Any) -> None:
        if name == "pre_setup" and self.__trainer.state.fn == "fit":
            compat.set_rank(True)

    def process_dataloader(self, dataloader: Any) -> Any:
        trainer = self.__trainer
        if not trainer.training:
            is_divided = trainer.state.fn == "fit" and is_on_trainer() and _only_logs(trainer) and _has_length(dataloader)
            return _StandIn(dataloader, len(dataloader), functools.partial(self.__validate, dataloader)) if is_divided else dataloader
        self.__loader = dataloader
        if _has_length(dataloader):
            self.__batches = math.ceil(len(dataloader) / (requested_ranks() or 1))
        elif isinstance(trainer.limit_train_batches, int):
            self.__batches = trainer.limit_train_batches
        else:
            raise UsageError("the training loader has no length; set limit_train_batches to the number of batches in an epoch")
        return _StandIn(dataloader, self.__batches, self.__run_epoch)

    def on_train_start(self) -> None:
        module, trainer = self.lightning_module, self.__trainer
        for warning in LIGHTNING.warnings(compat.lightning.__version__):
            logger.warning(warning)
        _check(trainer)
        schedulers = [config.scheduler for config in self.lr_scheduler_configs]
        scalers = filter(None, [getattr(self.precision_plugin, "scaler", None)])
        self.__progress = TrainerProgress(trainer)
        self.job = job = attach(module, *self.optimizers, *schedulers, *scalers, self.__progress)
        if job.is_split and _averagers(trainer):
            raise UsageError("Lightning cannot average the weights of a split model; remove the callback, or omit --shard and --pipeline")
        self.__writes, self.__recorder = MainWrites(job), LogRecorder(module)
        self.__loggers = MainLoggers(trainer, self.__writes, self.__logs_hyperparameters)
        for own in trainer.loggers:
            self.__changes.enter_context(compat.redirecting_metrics(own, self.__loggers.log_metrics))
        self.__changes.enter_context(compat.ending_epochs_with(trainer, self.__end_epoch))

        self.__accumulation = trainer.accumulate_grad_batches
        steps_per_epoch = math.ceil(trainer.num_training_batches / self.__accumulation)
        max_steps = trainer.max_steps if trainer.max_steps > 0 else None
        max_epochs = compat.epochs_with_steps(trainer, _averagers(trainer))
        self.__epoch_count = max_epochs if max_epochs >= 0 else math.ceil(trainer.max_steps / steps_per_epoch)
        self.__epochs = job.epochs(self.__epoch_count, max_steps)
        self.__is_training, self.__is_cut_short = True, False
        epoch = next(self.__epochs, None)
        # A trainer that joins starts with Lightning's counters at zero.
        first_epoch = next(known for known in (epoch, self.__progress.epoch, self.__epoch_count) if known is not None)
        compat.continue_at(trainer, first_epoch, job.step)
        self.__loggers.is_resumed = self.__progress.step > 0
        # The loggers start at the first step. A trainer that shares the folder would otherwise find theirs, and choose the next version.
        compat.set_rank(job.trainer.is_main)
        if epoch is None:
            self.__end_job()

    def __end_job(self) -> None:
        assert self.job is not None
        trainer = self.__trainer
        self.job.end_loops()
        self.__is_training = False
        self.__loggers.follow(True)
        self.__writes.catch_up()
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

    def __run_epoch(self) -> Iterator[Any]:
        if not self.__is_training:
            yield from self.__loader
            return
        assert self.job is not None
        trainer, ranks = self.__trainer, self.job.ranks
        if trainer.accumulate_grad_batches != self.__accumulation:
            raise UsageError("accumulate_grad_batches has changed, but the job's steps must keep their size; remove its scheduler")
        batches = trainer.num_training_batches
        limits: dict[str, Any] = {}
        if not isinstance(data_loader_in(self.__loader).dataset, IterableDataset):
            limits["max_batches"] = batches * (ranks or 1) if batches < self.__batches else None
        elif batches < self.__batches or not _has_length(self.__loader):
            limits["steps_per_epoch"] = math.ceil(batches / self.__accumulation)
        layout = StepLayout(ranks=ranks, accumulation=self.__accumulation, shrinks_short_step=True, **limits)
        self.__steps = self.job.steps_with(self.__loader, layout)
        for step in self.__steps:
            self.__step = self.__writes.watch(step)
            self.__loggers.follow(self.job.trainer.is_main)
            done = step.index * self.__accumulation
            compat.skip_first_batches(trainer, done)
            for _ in range(min(self.__accumulation, batches - done)):
                yield torch.empty(0)
        # Lightning asks for more batches than the job has only if the job ends early.
        self.__is_cut_short = True

    def __end_epoch(self, run_hooks: Callable[[], None]) -> None:
        """Takes the place of the end of Lightning's epoch, so that the job has ended before the callbacks' `on_train_end`."""
        if not self.__is_training:
            return run_hooks()
        # A further checkpoint could replace the best one that a resumed run will expect.
        if not self.__is_cut_short:
            run_hooks()
            self.__progress.epoch_logs = []
            # The epoch's means arrive after its validation.
            assert self.job is not None
            self.__progress.metrics = self.job.from_main(self.__metrics())
        has_stopped = self.__is_cut_short or compat.stops_early(self.__trainer)
        if has_stopped or next(self.__epochs, None) is None:
            self.__end_job()

    # A step

    def training_step(self, _empty: Any, *args: Any, **kwargs: Any) -> Any:
        """The first of Lightning's batches in a step computes all of them. Each then logs what belongs to it."""
        if not self.__is_training:
            return super().training_step(_empty, *args, **kwargs)
        step, progress = self.__step, self.__progress
        if not step.is_complete:
            self.__compute(step, args, kwargs)
        if progress.has_loaded_logs:
            progress.has_loaded_logs = False
            self.__recorder.log(progress.epoch_logs)
        entries = self.__logged.get(self.__trainer.fit_loop.batch_idx % self.__accumulation, [])
        self.__recorder.log(entries)
        of_epoch = [entry | {"weight": entry["size"]} for entry in entries if entry["options"].get("on_epoch")]
        progress.epoch_logs = merged(progress.epoch_logs + of_epoch)
        mean = torch.tensor(step.loss, device=self.root_device)
        return {**self.__output, "loss": mean} if isinstance(self.__output, Mapping) else mean

    def __compute(self, step: Step, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        assert self.job is not None
        module, first_index = self.lightning_module, self.__trainer.fit_loop.batch_idx
        logged: list[tuple[int, int, list[Entry]]] = []
        self.__output: Any = None
        for batch in step:
            batch = compat.to_device(self, batch)
            index = step.batch_index // (self.job.ranks or 1)
            # The means of an epoch must not include the trials.
            with compat.redirecting_log(module, _log_nothing) if step.is_trial else self.__recorder.recording():
                self.__output = output = super().training_step(batch, *[first_index + index for _ in args], **kwargs)
            loss = output.get("loss") if isinstance(output, Mapping) else output
            if loss is None:
                step.weight = 0
            else:
                with compat.staying_in_hook(module):
                    super().backward(loss, self.optimizers[0])
            computing = self.job.runner.computing
            if not (step.is_trial or computing is None or computing.micro_batch.is_filler):
                logged.append((step.attempts, index, self.__recorder.entries(batch, loss, step.weight)))
        self.__loggers.follow(self.job.trainer.is_main)
        self.__gradients = [(parameter, parameter.grad) for parameter in module.parameters() if parameter.grad is not None]
        for parameter, _ in self.__gradients:
            parameter.grad = None
        by_index: dict[int, list[Entry]] = {}
        for own in self.job.gather([(index, entries) for attempt, index, entries in logged if attempt == step.attempts]):
            for index, entries in own:
                by_index.setdefault(index, []).extend(entries)
        self.__logged = {index: merged(entries) for index, entries in by_index.items()}

    def backward(self, closure_loss: torch.Tensor, *_args: Any, **_kwargs: Any) -> torch.Tensor:
        """Lightning clears the gradients after `training_step`, so they are put back here."""
        for parameter, gradient in self.__gradients:
            parameter.grad = gradient
        self.__gradients = []
        return closure_loss

    # Validation

    def __validate(self, loader: Any) -> Iterator[Any]:
        trainer = self.__trainer
        if self.job is None or not self.__is_training or list(trainer.num_val_batches) != [len(loader)]:
            yield from loader
            return
        signatures = compat.imported("utilities.signature_utils")
        takes_index = signatures.is_param_in_hook_signature(self.lightning_module.validation_step, "batch_idx", min_args=2)

        def compute(index: int, batch: Any) -> list[Entry]:
            batch = compat.to_device(self, batch)
            with self.__recorder.recording():
                super(Strategy, self).validation_step(batch, *([index] if takes_index else []))
            return self.__recorder.entries(batch)

        self.__validated = self.job.evaluate_numbered(compute, loader)
        for _ in range(len(self.__validated)):
            yield torch.empty(0)

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        if self.__validated:
            return self.__recorder.log(self.__validated.pop(0))
        return super().validation_step(*args, **kwargs)

    def on_validation_end(self) -> None:
        if self.job is None:
            return
        trainer = self.__trainer
        metrics = self.__metrics()
        self.job.log(metrics)
        if not (self.__is_training or (self.job.is_asynchronous and trainer.state.fn == "fit")):
            return
        self.__progress.metrics = metrics = self.job.from_main(metrics)
        monitors = [*trainer.checkpoint_callbacks, *trainer.early_stopping_callbacks]
        monitor = next((callback for callback in monitors if getattr(callback, "monitor", None) in metrics), None)
        if monitor is not None:
            self.job.score(metrics[monitor.monitor], monitor.monitor, higher_is_better=monitor.mode == "max")

    def __metrics(self) -> dict[str, float]:
        return {name: float(value) for name, value in numbers_in(self.__trainer.callback_metrics).items()}

    # What the main trainer decides and writes

    @property
    def is_global_zero(self) -> bool:
        return self.job is None or self.job.trainer.is_main

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        return bool(self.job.from_main(bool(decision))) if self.job is not None and self.__is_training else decision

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


def _check(trainer: Any) -> None:
    if not trainer.lightning_module.automatic_optimization:
        raise UsageError("gradmesh.lightning needs automatic optimization; write the loop with gradmesh.attach(), or use mesh run")
    if len(compat.training_loaders(trainer)) != 1:
        raise UsageError("gradmesh.lightning trains on one DataLoader; combine the datasets, or use mesh run")
    if trainer.ckpt_path is not None:
        raise UsageError("ckpt_path does not apply; continue a run with mesh train --resume")


def _has_length(loader: Any) -> bool:
    try:
        return len(loader) >= 0
    except (TypeError, NotImplementedError):
        return False


def _averagers(trainer: Any) -> list[Any]:
    return [
        own for own in trainer.callbacks if isinstance(own, compat.callbacks.WeightAveraging | compat.callbacks.StochasticWeightAveraging)
    ]


def _only_logs(trainer: Any) -> bool:
    """Whether a validation step can have no effect on the metrics but through `self.log`, so that any trainer can compute it."""
    module = trainer.lightning_module
    if any(kind.__module__.startswith("torchmetrics.") for layer in module.modules() for kind in type(layer).__mro__):
        return False
    owners = [module, *trainer.callbacks, *filter(None, [trainer.datamodule])]
    return not any(compat.has_own_hook(owner, lambda name: name.startswith(("on_", "transfer_batch"))) for owner in owners)


def _log_nothing(*_args: Any, **_kwargs: Any) -> None:
    """Stands for `self.log` in a trial."""
