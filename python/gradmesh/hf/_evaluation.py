"""Connects the evaluation loop of Hugging Face's Trainer with the division of its batches among the trainers."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import transformers
from accelerate.data_loader import DataLoaderShard
from accelerate.utils import send_to_device
from torch.utils.data import BatchSampler, DataLoader, IterableDataset
from transformers.trainer_pt_utils import nested_detach
from transformers.trainer_utils import has_length

from gradmesh_engine.compat.patching import replaced, replaced_method

from .._adapters.common import shares_effects
from .._adapters.own_code import own_classes
from .._adapters.validation import DividedPass, Validations


def is_stock(method: Any) -> bool:
    """Whether transformers itself defines a method."""
    return str(getattr(method, "__module__", "")).startswith("transformers.")


class DividedEvaluation:
    """The Trainer's own loop still puts the predictions together, so its metrics are the stock ones."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    @functools.cached_property
    def _validations(self) -> Validations:
        trainer = self._trainer
        owners = [trainer, *filter(own_classes, trainer.callback_handler.callbacks)]
        skipped = [trainer.callback_handler, trainer.train_dataset, trainer.eval_dataset, trainer.processing_class]
        return Validations(trainer.job, trainer.model, owners, skipped, trainer.args.device.type)

    def in_stock_loop(self) -> contextlib.AbstractContextManager[None]:
        """The `evaluation_loop` of a subclass gets the real loader, because it may iterate over that itself."""
        run = functools.partial(self._run, transformers.Trainer.evaluation_loop)
        return replaced_method(transformers.Trainer, "evaluation_loop", self._trainer, run)

    def _run(self, loop: Callable[..., Any], /, dataloader: Any, *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        if not _is_divisible(trainer, dataloader):
            return loop(trainer, dataloader, *args, **kwargs)
        batches = _DividedLoader(trainer, dataloader, self._validations)
        with replaced(trainer, prediction_step=batches.prediction_step, preprocess_logits_for_metrics=None):
            return loop(trainer, batches, *args, **kwargs)


class _DividedLoader:
    """Stands for a loader. It does what Accelerate's wrapper would, which takes the last batch that it reads for the end of the data."""

    def __init__(self, trainer: Any, loader: Any, validations: Validations) -> None:
        self._trainer = trainer
        self._loader = loader
        self._count = len(loader)
        self._is_prepared = type(loader) is DataLoaderShard
        self._stock_step = trainer.prediction_step
        self._preprocess = trainer.preprocess_logits_for_metrics
        source = loader.base_dataloader if self._is_prepared else loader
        placeholder: Any = None if "inputs" in trainer.args.include_for_metrics else {}
        self._pass = DividedPass(validations, source, self._count, self._compute, placeholder)

    def __len__(self) -> int:
        return self._count

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __iter__(self) -> Iterator[Any]:
        loader = self._trainer.callback_handler.eval_dataloader = self._loader
        if self._is_prepared:
            loader.begin()
            loader.set_epoch(loader.iteration)
        for number, batch in enumerate(self._pass.batches):
            yield self._prepare(number, batch)
        if self._is_prepared:
            loader.iteration += 1
            loader.end()

    def prediction_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        self._arguments = (model, args, kwargs)
        return self._pass.step(functools.partial(self._predict, inputs), replay=lambda prediction: prediction)

    def _compute(self, number: int, batch: Any) -> Any:
        return self._predict(self._prepare(number, batch))

    def _prepare(self, number: int, batch: Any) -> Any:
        if not self._is_prepared:
            return batch
        self._loader.end_of_dataloader = number == self._count - 1
        return batch if self._loader.device is None else send_to_device(batch, self._loader.device)

    def _predict(self, batch: Any) -> Any:
        model, args, kwargs = self._arguments
        with replaced(self._trainer, prediction_step=self._stock_step, preprocess_logits_for_metrics=self._preprocess):
            loss, logits, labels = self._stock_step(model, batch, *args, **kwargs)
        if logits is not None and self._preprocess is not None:
            logits = nested_detach(self._preprocess(logits, labels))
        return loss, logits, labels


def _is_divisible(trainer: Any, loader: Any) -> bool:
    if type(loader) not in (DataLoader, DataLoaderShard) or isinstance(loader.dataset, IterableDataset):
        return False
    if shares_effects():
        # Any other batch sampler may only estimate its length.
        return getattr(type(loader.batch_sampler), "__iter__", None) is BatchSampler.__iter__ and has_length(loader) and len(loader) > 0
    arguments = trainer.args
    saves_memory = arguments.batch_eval_metrics or arguments.eval_accumulation_steps is not None
    needs_inputs = "inputs" in arguments.include_for_metrics
    methods = (trainer.prediction_step, trainer.compute_loss, trainer.get_eval_dataloader)
    return all(map(is_stock, methods)) and not (saves_memory or needs_inputs)
