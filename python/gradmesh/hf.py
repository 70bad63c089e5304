"""Lets `mesh train SCRIPT.py` run a script that uses Hugging Face's Trainer. See docs/train/frameworks.md."""

import contextlib
import dataclasses
import functools
import itertools
import math
import os
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from gradmesh_engine.compat import transformers as compat
from gradmesh_engine.compat.accelerate import leaving_streams_unprepared
from gradmesh_engine.compat.patching import replaced
from gradmesh_engine.compat.versions import TRANSFORMERS
from gradmesh_engine.errors import UsageError, logger
from gradmesh_engine.model.pretrained import is_processor
from gradmesh_engine.script.job import Job
from gradmesh_engine.script.logged import numbers_in
from gradmesh_engine.script.main import is_on_trainer, requested_ranks
from gradmesh_engine.script.main_writes import MainWrites
from gradmesh_engine.script.samples import StepLayout
from gradmesh_engine.script.step import Step

from ._attach import attach
from ._hf_evaluation import divided_evaluation, is_stock
from ._hf_generation import Generation
from ._hf_state import TrainerProgress

if TYPE_CHECKING:
    _Base = transformers.Trainer
else:
    _Base = object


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

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        if not compat.has_epoch_method(transformers.Trainer):
            raise UsageError(f"gradmesh.hf does not support transformers {transformers.__version__}; install version 5.17 or later")
        for warning in TRANSFORMERS.warnings(transformers.__version__):
            logger.warning(warning)
        if resume_from_checkpoint:
            raise UsageError("resume_from_checkpoint does not apply; continue a run with mesh train --resume")
        if self.args.auto_find_batch_size:
            raise UsageError("auto_find_batch_size needs one process; turn it off, or use mesh run")
        if is_on_trainer() and self.args.n_gpu > 1:
            compat.use_one_gpu(self.args)
        self.__next_epoch: int | None = None
        self.__is_cut_short = False
        self.__accumulation = self.args.gradient_accumulation_steps
        self.__generation = Generation.of(self)
        # The job accumulates the gradients, so the Trainer sees one batch per step.
        self.args.gradient_accumulation_steps = 1
        try:
            return super().train(None, *args, **kwargs)
        finally:
            self.args.gradient_accumulation_steps, self.__epochs = self.__accumulation, None

    # The samples

    def get_train_dataloader(self) -> Any:
        if not self.is_in_train:
            return super().get_train_dataloader()
        ranks, batch_size = requested_ranks(), self.args.train_batch_size
        compat.set_loader_batch_size(self, batch_size)
        with contextlib.ExitStack() as changes:
            if self.__generation is not None:
                self.__layout = changes.enter_context(self.__generation.building_loader(ranks))
            elif ranks is None and is_stock(super().get_train_dataloader):
                self.__layout = StepLayout(micro_batch_size=batch_size, has_micro_batch_loss=True)
                compat.set_loader_batch_size(self, batch_size * self.__accumulation)
            else:
                # A subclass's own loader may take its batch size from anywhere.
                self.__layout = StepLayout(ranks=ranks, accumulation=self.__accumulation)
            changes.enter_context(leaving_streams_unprepared(self.accelerator))
            loader = self.__loader = super().get_train_dataloader()
        if self.__layout.batches == 1 or self.__is_endless:
            return loader
        # The Trainer takes only the numbers of steps and of samples from this loader.
        steps = range(math.ceil(len(loader) / self.__layout.batches))
        return DataLoader(range(len(loader.dataset)), batch_sampler=[[step] for step in steps])  # type: ignore[arg-type]

    @property
    def __is_endless(self) -> bool:
        """The Trainer repeats a stream without a length until max_steps, which the job counts as one epoch."""
        return isinstance(self.__loader.dataset, IterableDataset) and not hasattr(self.__loader.dataset, "__len__")

    # The loops

    def _run_epoch(self, *, epoch: int, steps_in_epoch: int, **settings: Any) -> None:
        is_first = self.__epochs is None
        if self.__epochs is None:
            self.__attach()
            self.__epochs = self.job.epochs(1 if self.__is_endless else self.state.num_train_epochs, self.state.max_steps)
        if self.__next_epoch is None:
            self.__next_epoch = next(self.__epochs, None)
        if is_first:
            self.__continue_at_step()
        if self.__next_epoch is None:
            self.control.should_training_stop = True
        if self.__next_epoch != epoch:
            return
        self.__next_epoch = None
        layout = dataclasses.replace(self.__layout, steps_per_epoch=steps_in_epoch if self.__is_endless else None)
        steps = self.job.steps_with(self.__loader, layout)
        first = next(steps, None)
        if first is None:
            self.control.should_training_stop = True
            return
        self.__steps = itertools.chain([first], steps)
        # A trainer that joins in the middle of an epoch continues as if it resumed from a checkpoint.
        numbers: DataLoader[int] = DataLoader(range(steps_in_epoch))  # type: ignore[arg-type]
        settings |= {"resume_from_checkpoint": "", "epochs_trained": epoch, "train_dataloader": numbers}
        settings["steps_trained_in_current_epoch"] = first.index
        super()._run_epoch(epoch=epoch, steps_in_epoch=steps_in_epoch, **settings)

    def __attach(self) -> None:
        # The Trainer itself saves the first of these with a model.
        processors = [*filter(is_processor, [self.processing_class, getattr(self.data_collator, "tokenizer", None)])][:1]
        optimizer = getattr(self.optimizer, "optimizer", self.optimizer)
        self.__progress = TrainerProgress(self)
        objects = [self.model, *_trained_losses(self), optimizer, self.lr_scheduler, *filter(None, [self.accelerator.scaler]), *processors]
        # The check would cut a prompt's group of completions.
        self.job = attach(*objects, self.__progress, check=self.__generation is None)
        self.__writes = MainWrites(self.job)
        if self.job.is_split and self.args.load_best_model_at_end:
            raise UsageError("the Trainer writes no checkpoints of a split model; replace load_best_model_at_end with --keep-best")
        if self.job.is_split and self.__generation is not None:
            raise UsageError("the parts of a split model cannot generate completions of their own; omit --shard and --pipeline")

    def __continue_at_step(self) -> None:
        state = self.state
        state.global_step = self.job.step
        if not self.__progress.is_loaded:
            compat.set_logged_step(self, state.global_step)
        if self.__progress.saved_step == state.global_step:
            last_file = os.path.join(self.__progress.checkpoint_at(state.global_step), "trainer_state.json")
            self.__writes.do(lambda: None if os.path.exists(last_file) else self.__write_checkpoint())

    def get_batch_samples(self, *_: Any) -> tuple[list[Any], None]:
        """Waits for the next step, whose samples only `training_step` sees."""
        self.__step: Step | None = next(self.__steps, None)
        if self.__step is None:
            self.__is_cut_short = self.control.should_training_stop = True
        return [] if self.__step is None else [{}], None

    def training_step(self, model: Any, *_: Any) -> torch.Tensor:
        step = self.__step
        assert step is not None
        for batch in self.__writes.watch(step):
            if self.__generation is not None:
                self.__generation.compute(step, batch, super().training_step, model)
                continue
            _, labels = super().get_batch_samples(iter([batch]), 1, self.args.device)
            # If the Trainer counts the labels, the model divides its loss by that number.
            if labels is not None:
                step.weight = float(labels)
            super().training_step(model, batch, labels)
        self.__follow_main()
        return torch.tensor(step.loss, device=self.args.device)

    def _finalize_training(self, *args: Any) -> Any:
        self.job.end_loops()
        self.__follow_main()
        self.__writes.catch_up()
        if self.job.is_asynchronous:
            self.__evaluate_final_model()
        self.__epochs = None
        best = self.state.best_model_checkpoint if self.args.load_best_model_at_end else None
        if best is not None and not os.path.isdir(best):
            raise UsageError(f"the best checkpoint {best} has not reached this trainer; put output_dir inside the project's folder")
        output = super()._finalize_training(*args)
        if best is not None:
            self.job.replace_result()
        return output

    def _load_rng_state(self, *_: Any) -> None:
        """The job derives the random state from its seed and the samples."""

    # Logs, evaluations and checkpoints

    def is_world_process_zero(self) -> bool:
        return self.__epochs is None or self.job.trainer.is_main

    def is_local_process_zero(self) -> bool:
        return self.is_world_process_zero()

    def __follow_main(self) -> None:
        self.state.is_world_process_zero = self.state.is_local_process_zero = self.job.trainer.is_main

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> None:
        # The job has ended within an epoch. A further checkpoint could replace the best one that a resumed run will expect.
        if self.__is_cut_short:
            return
        self.__log_save_evaluate = functools.partial(super()._maybe_log_save_evaluate, *args, **kwargs)
        if self.job.is_asynchronous and self.state.global_step >= self.state.max_steps:
            # These follow once the replicas have been merged.
            self.control.should_evaluate = self.control.should_save = False
        adds_to_history = self.control.should_log or self.control.should_evaluate
        self.__log_save_evaluate()
        if adds_to_history:
            self.__progress.take_from_main(self.job)

    def __evaluate_final_model(self) -> None:
        if self.__log_save_evaluate is None:
            return
        self.control.should_log = False
        self.control.should_evaluate = self.args.eval_strategy != "no"
        self.control.should_save = self.args.save_strategy in ("steps", "epoch")
        self.__log_save_evaluate()

    def log(self, logs: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        values, known = dict(logs), len(self.state.log_history)
        super().log(logs, *args, **kwargs)
        if hasattr(self, "job"):
            # A subclass adds its own values, such as the rewards.
            for entry in self.state.log_history[known:]:
                values |= {name: value for name, value in entry.items() if name not in ("step", "epoch")}
            self.job.log(numbers_in(values))

    def evaluation_loop(self, dataloader: Any, description: str, prediction_loss_only: Any = None, *args: Any, **kwargs: Any) -> Any:
        ignore_keys = args[0] if args else kwargs.get("ignore_keys")
        # After the last epoch there is only one trainer, and a script may call predict() on the main one alone.
        is_shared = self.__epochs is not None and self.control.should_evaluate and is_on_trainer()
        division = divided_evaluation(self, dataloader, prediction_loss_only, ignore_keys) if is_shared else None
        with division or contextlib.nullcontext(dataloader) as batches:
            return super().evaluation_loop(batches, description, prediction_loss_only, *args, **kwargs)

    def _evaluate(self, *args: Any, **kwargs: Any) -> Any:
        metrics = super()._evaluate(*args, **kwargs)
        name = "eval_" + (self.args.metric_for_best_model or "loss").removeprefix("eval_")
        if self.__epochs is not None and name in metrics:
            self.job.score(metrics[name], name, higher_is_better=bool(self.args.greater_is_better))
        return metrics

    def _save_checkpoint(self, *_: Any, **__: Any) -> None:
        """The job has checkpoints of its own, and no trainer of a split model has the whole state for one of the Trainer's."""
        if self.job.is_split:
            return
        state = self.state
        self.__progress.saved_step = state.global_step
        if state.best_global_step == state.global_step:
            state.best_model_checkpoint = self.__progress.checkpoint_at(state.global_step)
        self.__writes.do(self.__write_checkpoint)

    def __write_checkpoint(self) -> None:
        self.__follow_main()
        with replaced(self.args, gradient_accumulation_steps=self.__accumulation):
            super()._save_checkpoint(self.model_wrapped, None)


class Trainer(TrainerMixin, transformers.Trainer):  # type: ignore[misc]
    """Replaces `transformers.Trainer`."""


def _trained_losses(trainer: Any) -> list[nn.Module]:
    """A loss of sentence-transformers can have parameters of its own, which the optimizer trains with the model's."""
    loss = getattr(trainer, "loss", None)
    known = {id(parameter) for parameter in trainer.model.parameters()}
    modules = [value for value in (loss.values() if isinstance(loss, dict) else [loss]) if isinstance(value, nn.Module)]
    return [module for module in modules if any(p.requires_grad and id(p) not in known for p in module.parameters())]
