"""Lets `mesh train SCRIPT.py` run a script that uses Lightning's Trainer. See docs/train/attach.md."""

import contextlib
import importlib
import importlib.util
import math
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any
from unittest import mock

import torch

from gradmesh_engine.compat.versions import LIGHTNING
from gradmesh_engine.errors import UsageError, logger
from gradmesh_engine.script.job import Job
from gradmesh_engine.script.main import requested_ranks
from gradmesh_engine.script.step import Step

from ._attach import attach

# Lightning is published under two names, whose classes do not mix. The one that the script has imported takes precedence.
_NAMES = ("lightning.pytorch", "pytorch_lightning")
_INSTALLED = _NAMES[0] if importlib.util.find_spec("lightning") else _NAMES[1]
_lightning: Any = importlib.import_module(next((name for name in _NAMES if name in sys.modules), _INSTALLED))
_strategies: Any = importlib.import_module(f"{_lightning.__name__}.strategies")


class _Steps:
    """Stands for the training loader. Lightning gets one empty batch per step, and only `training_step` sees the samples."""

    def __init__(self, count: int, iterate: Callable[[], Iterator[Any]]) -> None:
        self._count, self._iterate = count, iterate

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Any]:
        return self._iterate()


class Strategy(_strategies.SingleDeviceStrategy):  # type: ignore[misc]
    """Pass it as `Trainer(strategy=Strategy())`. The training loader's batch size is that of all trainers together.

    With `--ranks N`, it is that of each of N processes instead, as with `strategy="ddp"`. This class uses private names of Lightning,
    which python/tests/test_frameworks.py lists.
    """

    job: Job | None = None
    """The attached job. It exists once training has begun."""

    def __init__(self, device: str | None = None) -> None:
        super().__init__(device or ("cuda:0" if torch.cuda.is_available() else "cpu"))
        self._loader: Any = None

    @property
    def is_global_zero(self) -> bool:
        return self.job is None or self.job.is_main

    def process_dataloader(self, dataloader: Any) -> Any:
        if not self.lightning_module.trainer.training:
            return dataloader
        self._loader = dataloader
        self._steps_per_epoch = math.ceil(len(dataloader) / (requested_ranks() or 1))
        return _Steps(self._steps_per_epoch, self._run_epoch)

    def on_train_start(self) -> None:
        module = self.lightning_module
        trainer = module.trainer
        for warning in LIGHTNING.warnings(_lightning.__version__):
            logger.warning(warning)
        self._check(trainer)
        schedulers = [config.scheduler for config in self.lr_scheduler_configs]
        scalers = filter(None, [getattr(self.precision_plugin, "scaler", None)])
        self.job = job = attach(module, *self.optimizers, *schedulers, *scalers)
        max_steps = trainer.max_steps if trainer.max_steps > 0 else None
        epochs = trainer.max_epochs if trainer.max_epochs >= 0 else math.ceil(trainer.max_steps / self._steps_per_epoch)
        self._epochs = job.epochs(epochs, max_steps)
        self._epoch = next(self._epochs, None)
        self._steps: Iterator[Step] = iter(())
        # A trainer that joins starts with Lightning's counters at zero.
        loop = trainer.fit_loop
        for tracker in (loop.epoch_progress.current, loop.epoch_progress.total):
            _advance(tracker, epochs if self._epoch is None else self._epoch)
        _advance(loop.epoch_loop.batch_progress.total, job.step)
        _advance(loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total, job.step)
        loop.epoch_loop._batches_that_stepped = job.step
        trainer.should_stop = self._epoch is None

    def training_step(self, _empty: Any, *args: Any, **kwargs: Any) -> Any:
        module = self.lightning_module
        output: Any = None
        for batch in self._step:
            batch = module._apply_batch_transfer_handler(module._on_before_batch_transfer(self.precision_plugin.convert_input(batch)))
            # `self.log` infers the number of samples from this.
            module.trainer._results.batch, module.trainer._results.batch_size = batch, None
            # The means of an epoch must not include the trials.
            with mock.patch.object(module, "log") if self._step.is_trial else contextlib.nullcontext():
                output = super().training_step(batch, *args, **kwargs)
            loss = output.get("loss") if isinstance(output, Mapping) else output
            if loss is None:
                self._step.weight = 0
                continue
            hook = module._current_fx_name
            super().backward(loss, self.optimizers[0])
            module._current_fx_name = hook
        self._gradients = [(parameter, parameter.grad) for parameter in module.parameters() if parameter.grad is not None]
        for parameter, _ in self._gradients:
            parameter.grad = None
        mean = torch.tensor(self._step.loss, device=self.root_device)
        return {**output, "loss": mean} if isinstance(output, Mapping) else mean

    def backward(self, closure_loss: torch.Tensor, *_args: Any, **_kwargs: Any) -> torch.Tensor:
        """Lightning clears the gradients after `training_step`, so they are put back here."""
        for parameter, gradient in self._gradients:
            parameter.grad = gradient
        self._gradients = []
        return closure_loss

    def on_validation_end(self) -> None:
        if self.job is not None:
            self.job.log(self.lightning_module.trainer.callback_metrics)

    def on_train_end(self) -> None:
        if next(self._steps, None) is not None or next(self._epochs, None) is not None:
            raise UsageError("a callback has stopped the Trainer before the job's last step; remove it, and limit the job with max_steps")

    def _run_epoch(self) -> Iterator[Any]:
        assert self.job is not None
        trainer = self.lightning_module.trainer
        if self._epoch != trainer.current_epoch:
            next(self._steps, None)
            self._epoch = next(self._epochs, None)
        if self._epoch is not None:
            done = self.job.step % self._steps_per_epoch
            _advance(trainer.fit_loop.epoch_loop.batch_progress.current, done)
            trainer.fit_loop._data_fetcher.fetched += done
            self._steps = self.job.steps(self._loader)
            for self._step in self._steps:  # noqa: B020
                yield torch.empty(0)
        # Lightning asks for more batches than the job has only if the job ends early.
        trainer.should_stop = True

    def _check(self, trainer: Any) -> None:
        if not self.lightning_module.automatic_optimization:
            raise UsageError("gradmesh.lightning needs automatic optimization; write the loop with gradmesh.attach(), or use mesh run")
        if trainer.accumulate_grad_batches != 1:
            raise UsageError("accumulate_grad_batches does not apply; multiply the loader's batch size by it, and pass --accumulate")
        if len(trainer.fit_loop._combined_loader.flattened) != 1 or trainer.num_training_batches != self._steps_per_epoch:
            raise UsageError("gradmesh.lightning trains on all batches of one DataLoader; remove limit_train_batches and further loaders")
        if trainer.ckpt_path is not None:
            raise UsageError("ckpt_path does not apply; continue a run with mesh train --resume")


def _advance(tracker: Any, count: int) -> None:
    """Sets all counters of one of Lightning's progress trackers."""
    for name in vars(tracker):
        setattr(tracker, name, count)
