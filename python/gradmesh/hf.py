"""Lets `mesh train SCRIPT.py` run a script that uses Hugging Face's Trainer. See docs/train/attach.md."""

import dataclasses
import math
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any
from unittest import mock

import torch
import transformers
from torch.utils.data import DataLoader, IterableDataset

from gradmesh_engine.compat.versions import TRANSFORMERS
from gradmesh_engine.errors import UsageError, logger
from gradmesh_engine.pretrained import is_processor
from gradmesh_engine.script.job import Job
from gradmesh_engine.script.main import requested_ranks
from gradmesh_engine.script.samples import StepLayout
from gradmesh_engine.script.step import Step

from ._attach import attach

if TYPE_CHECKING:
    _Base = transformers.Trainer
else:
    _Base = object


class TrainerMixin(_Base):  # type: ignore[misc, valid-type]
    """Adapts a subclass of `transformers.Trainer`, as in `class Trainer(TrainerMixin, trl.SFTTrainer): pass`.

    The global batch has `per_device_train_batch_size * gradient_accumulation_steps` samples, as in a single process. With
    `--ranks N` it has N times as many, as under torchrun with N processes.

    This class overrides private methods of the Trainer, which python/tests/test_frameworks.py lists.
    """

    job: Job
    """The attached job. It exists once `train()` has begun."""

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        if not hasattr(transformers.Trainer, "_run_epoch"):
            raise UsageError(f"gradmesh.hf does not support transformers {transformers.__version__}; install version 5.17 or later")
        for warning in TRANSFORMERS.warnings(transformers.__version__):
            logger.warning(warning)
        if resume_from_checkpoint:
            raise UsageError("resume_from_checkpoint does not apply; continue a run with mesh train --resume")
        if self.args.load_best_model_at_end or self.args.auto_find_batch_size:
            raise UsageError("load_best_model_at_end and auto_find_batch_size need one process; turn them off, or use mesh run")
        self._epochs: Iterator[int] | None = None
        self._next_epoch: int | None = None
        self._accumulation = self.args.gradient_accumulation_steps
        # The job accumulates the gradients, so the Trainer sees one batch per step.
        self.args.gradient_accumulation_steps = 1
        try:
            return super().train(None, *args, **kwargs)
        finally:
            self.args.gradient_accumulation_steps = self._accumulation

    def get_train_dataloader(self) -> Any:
        if not self.is_in_train:
            return super().get_train_dataloader()
        ranks, batch_size = requested_ranks(), self.args.train_batch_size
        if ranks is None:
            self._layout = StepLayout(micro_batch_size=batch_size, has_micro_batch_loss=True)
            self._train_batch_size = batch_size * self._accumulation
        else:
            self._layout = StepLayout(ranks=ranks, accumulation=self._accumulation)
        # Accelerate seeds a sampler as the stock Trainer does, but it would wrap a stream to divide it among its own processes.
        prepare = self.accelerator.prepare
        with mock.patch.object(self.accelerator, "prepare", lambda x: x if isinstance(x.dataset, IterableDataset) else prepare(x)):
            self._loader = super().get_train_dataloader()
        if ranks is None or self._is_endless:
            return self._loader
        # The Trainer takes only the numbers of steps and of samples from this loader.
        steps = range(math.ceil(len(self._loader) / self._layout.batches))
        return DataLoader(range(len(self._loader.dataset)), batch_sampler=[[step] for step in steps])  # type: ignore[arg-type]

    @property
    def _is_endless(self) -> bool:
        """The Trainer repeats a stream without a length until max_steps, which the job counts as one epoch."""
        return isinstance(self._loader.dataset, IterableDataset) and not hasattr(self._loader.dataset, "__len__")

    def get_batch_samples(self, *_: Any) -> tuple[list[Any], None]:
        """Waits for the next step, whose samples only `training_step` sees."""
        self._step: Step | None = next(self._steps, None)
        if self._step is None:
            self.control.should_epoch_stop = True
        return [] if self._step is None else [{}], None

    def training_step(self, model: Any, *_: Any) -> torch.Tensor:
        step = self._step
        assert step is not None
        for batch in step:
            _, labels = super().get_batch_samples(iter([batch]), 1, self.args.device)
            # If the Trainer counts the labels, the model divides its loss by that number.
            if labels is not None:
                step.weight = float(labels)
            super().training_step(model, batch, labels)
        self.state.is_world_process_zero = self.state.is_local_process_zero = self.job.is_main
        return torch.tensor(step.loss, device=self.args.device)

    def log(self, logs: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        if hasattr(self, "job"):
            self.job.log({name: value for name, value in logs.items() if hasattr(value, "__float__") and getattr(value, "ndim", 0) == 0})
        super().log(logs, *args, **kwargs)

    def _run_epoch(self, *, epoch: int, steps_in_epoch: int, **settings: Any) -> None:
        is_endless = self._is_endless
        if self._epochs is None:
            optimizer = getattr(self.optimizer, "optimizer", self.optimizer)
            # The Trainer itself saves the first of these with a model.
            processors = [*filter(is_processor, [self.processing_class, getattr(self.data_collator, "tokenizer", None)])][:1]
            self.job = attach(self.model, optimizer, self.lr_scheduler, *filter(None, [self.accelerator.scaler]), *processors)
            self._epochs = self.job.epochs(1 if is_endless else self.state.num_train_epochs, self.state.max_steps)
        if self._next_epoch is None:
            self._next_epoch = next(self._epochs, None)
            if epoch == 0:
                self.state.global_step = self._globalstep_last_logged = self.job.step
        if self._next_epoch is None:
            self.control.should_training_stop = True
        if self._next_epoch != epoch:
            return
        self._next_epoch = None
        layout = dataclasses.replace(self._layout, steps_per_epoch=steps_in_epoch if is_endless else None)
        self._steps = self.job.steps_with(self._loader, layout)
        # A trainer that joins in the middle of an epoch continues as if it resumed from a checkpoint.
        steps: DataLoader[int] = DataLoader(range(steps_in_epoch))  # type: ignore[arg-type]
        settings |= {"resume_from_checkpoint": "", "epochs_trained": epoch, "train_dataloader": steps}
        settings["steps_trained_in_current_epoch"] = self.job.step % steps_in_epoch
        super()._run_epoch(epoch=epoch, steps_in_epoch=steps_in_epoch, **settings)
        self._check_is_over(self._steps)

    def _finalize_training(self, *args: Any) -> Any:
        assert self._epochs is not None
        self._check_is_over(self._epochs)
        self.state.is_world_process_zero = self.state.is_local_process_zero = True
        return super()._finalize_training(*args)

    def _load_rng_state(self, *_: Any) -> None:
        """The job derives the random state from its seed and the samples."""

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        """The job has checkpoints of its own, and no trainer of a split model has the whole state for one of the Trainer's."""
        if self.job.is_main and not self.job.is_split:
            super()._save_checkpoint(*args, **kwargs)

    @staticmethod
    def _check_is_over(loop: Iterator[Any]) -> None:
        if next(loop, None) is not None:
            raise UsageError("a callback has stopped the Trainer before the job's last step; remove it, and limit the job with max_steps")


class Trainer(TrainerMixin, transformers.Trainer):  # type: ignore[misc]
    """Replaces `transformers.Trainer`."""
