"""Divides the evaluation of Hugging Face's Trainer among the trainers."""

import contextlib
from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset
from transformers.trainer_pt_utils import nested_detach

from gradmesh_engine.compat import transformers as compat


def is_stock(method: Any) -> bool:
    """Whether transformers itself defines a method."""
    return str(getattr(method, "__module__", "")).startswith("transformers.")


@contextlib.contextmanager
def divided_evaluation(trainer: Any, loader: Any, loss_only: bool | None, ignore_keys: list[str] | None) -> Iterator[Any]:
    """Computes this trainer's share of the predictions, and gives the Trainer a loader whose batches stand for all of them.

    The Trainer's own loop then puts the predictions together, so its metrics are the stock ones.
    """
    arguments = trainer.args
    numbers = _numbers_like(trainer, loader) if _is_divisible(trainer) else None
    if numbers is None:
        yield loader
        return
    loss_only = arguments.prediction_loss_only if loss_only is None else loss_only
    preprocess = trainer.preprocess_logits_for_metrics

    def predict(batch: Any) -> Any:
        loss, logits, labels = trainer.prediction_step(trainer.model_wrapped, batch, loss_only, ignore_keys=ignore_keys)
        return loss, logits if logits is None or preprocess is None else nested_detach(preprocess(logits, labels)), labels

    trainer.model_wrapped.eval()
    if callable(getattr(trainer.optimizer, "eval", None)):
        trainer.optimizer.eval()
    predictions = iter(trainer.job.evaluate(predict, loader))
    with compat.replaying_predictions(trainer, predictions):
        yield numbers
    trainer.callback_handler.eval_dataloader = loader


def _is_divisible(trainer: Any) -> bool:
    """A subclass may collect metrics while it predicts, as TRL's do. Two of the settings avoid holding all predictions at once."""
    arguments = trainer.args
    saves_memory = arguments.batch_eval_metrics or arguments.eval_accumulation_steps is not None
    needs_inputs = "inputs" in arguments.include_for_metrics
    return is_stock(trainer.prediction_step) and is_stock(trainer.compute_loss) and not (saves_memory or needs_inputs)


def _numbers_like(trainer: Any, loader: Any) -> Any:
    """Returns a loader with batches of the same sizes that reads nothing, or None if those sizes are not the usual ones."""
    if isinstance(loader.dataset, IterableDataset) or not is_stock(trainer.get_eval_dataloader):
        return None
    arguments = trainer.args
    numbers: DataLoader[int] = DataLoader(range(len(loader.dataset)), arguments.eval_batch_size, drop_last=arguments.dataloader_drop_last)  # type: ignore[arg-type]
    return trainer.accelerator.prepare(numbers) if len(numbers) == len(loader) else None
