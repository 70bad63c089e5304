"""Computes the compiled loss of a Keras model or a built-in one, and adds the penalties of its regularizers."""

from typing import Any

import keras
import torch
from torch.nn import functional

from ..compat.keras import mask_of
from ..data.batches import Batch, Signature
from ..data.weighting import IGNORED, is_index
from ..errors import UsageError
from ..model_file.findings import Findings
from ..model_file.objective import LossSettings, Objective, Result
from .module import KerasModule


class CompiledLoss:
    """Keras computes the loss of each label. The mean is taken here, because the job needs its denominator to combine batches."""

    def __init__(self, loss: Any, kind: str, weight: float) -> None:
        """`kind` is the job's loss that reads labels in the same way."""
        self._compute, settings = (loss.call, loss.get_config()) if isinstance(loss, keras.Loss) else (loss, {})
        self.name: str = getattr(loss, "__name__", type(loss).__name__)
        self._kind, self._weight = kind, weight
        self._ignored = settings.get("ignore_class")
        self.takes_probabilities = not settings.get("from_logits")

    def __call__(self, outputs: dict[str, torch.Tensor], batch: Batch) -> Result:
        output, scores, target = outputs["output"], outputs["logits"], batch.target
        wanted, counted = self._labels(output, target)
        # An embedding with mask_zero marks the padding of sequences.
        if (mask := mask_of(output)) is not None:
            counted = counted & mask.reshape(counted.shape)
        values = self._compute(wanted, output.float())
        if values.numel() != counted.numel():
            raise UsageError(f"the loss {self.name} does not have one value for each row of the model's output; choose another with --loss")
        loss_sum = values.reshape(counted.shape).where(counted, 0).sum() * self._weight
        correct = None
        if self._kind == "bce":
            correct = ((scores.detach() * (wanted - 0.5) > 0).all(-1) & counted).sum()
        elif self._kind in ("softmax-ce", "soft-ce"):
            classes = wanted if self._kind == "softmax-ce" else wanted.argmax(-1)
            correct = ((output.detach().argmax(-1) == classes) & counted).sum()
        if is_index(target) and target.numel() == counted.numel() and not counted.all():
            target = target.masked_fill(~counted.reshape(target.shape), IGNORED)
        return Result(loss_sum, int(counted.sum()), correct, scores, target, is_custom=True)

    def _labels(self, output: torch.Tensor, target: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns the labels in the form that the loss takes, and which rows of the output have one."""
        rows, classes = output.shape[:-1], output.shape[-1]
        is_sparse = self._kind == "softmax-ce"
        if target.numel() == rows.numel() and classes > 1 and (is_index(target) or (is_sparse and target.eq(target.round()).all())):
            labels = target.long().reshape(rows)
            counted = labels >= 0 if self._ignored is None else (labels >= 0) & (labels != self._ignored)
            labels = labels.where(counted, 0)
            if (highest := int(labels.max())) >= classes:
                raise UsageError(f"the data has the class {highest}, but the model predicts {classes}; give it one output per class")
            return (labels if is_sparse else functional.one_hot(labels, classes)).float(), counted
        is_same_layout = target.ndim < 4 or target.squeeze().shape == output.squeeze().shape
        if is_sparse or target.numel() != output.numel() or not is_same_layout:
            raise UsageError(
                f"the model's output has the shape {list(output.shape[1:])}, which does not fit labels of the shape "
                f"{list(target.shape[1:])} with the loss {self.name}; change the model's last layer, or choose another --loss"
            )
        labels = target.reshape(output.shape)
        counted = (labels != IGNORED).all(-1) if is_index(target) else torch.ones_like(labels[..., 0], dtype=torch.bool)
        return labels.float().where(counted.unsqueeze(-1), 0), counted


class KerasObjective(Objective):
    def __init__(
        self, model: KerasModule, signature: Signature, settings: LossSettings, findings: Findings, compiled: CompiledLoss | None
    ) -> None:
        super().__init__(model, signature, settings if compiled is None else LossSettings(None, settings.smoothing, compiled), findings)
        self._keras_model = model.keras_layer
        self._compiled = compiled
        self.knows_denominator = True
        if compiled is not None:
            self._refuse_smoothing(f"the compiled {compiled.name}")

    def __call__(self, batch: Batch, training: bool) -> Result:
        with keras.device(str(next(self._model.parameters()).device)):
            if self._compiled is None:
                result = super().__call__(batch, training)
            else:
                result = self._compiled(self._model(*batch.args, **batch.kwargs), batch)
            penalties = self._keras_model.losses
        if penalties:
            result.loss_sum = result.loss_sum + sum(penalty.float().sum() for penalty in penalties) * result.denominator
            result.is_custom = True
        return result
