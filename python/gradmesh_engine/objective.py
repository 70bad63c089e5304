"""Runs the module on a batch and computes the loss: a built-in one, the file's own, or one that the module returns."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from .batches import IGNORED, Batch, Signature, tensors_in
from .errors import UsageError

_ELEMENT_LOSSES: dict[str, Callable[..., torch.Tensor]] = {
    "bce": functional.binary_cross_entropy_with_logits,
    "mse": functional.mse_loss,
    "l1": functional.l1_loss,
    "huber": functional.huber_loss,
}


@dataclass
class Result:
    loss_sum: torch.Tensor
    # The number of labels or samples that count.
    count: int
    # None if the loss has no notion of a correct prediction.
    correct: int | None
    scores: torch.Tensor | None
    # The target, aligned with the scores.
    target: Any
    # Whether the file or the module has computed the loss.
    is_custom: bool = False
    # The sum of the labels' weights, if the loss divides by that instead of their number.
    weight: float | None = None

    @property
    def denominator(self) -> float:
        return self.count if self.weight is None else self.weight


def scores_of(output: Any) -> torch.Tensor | None:
    """Returns the scores in a module's output: its `logits`, or else its first tensor that is not a scalar."""
    logits = _field(output, "logits")
    return logits if logits is not None else next((tensor for tensor in tensors_in(output) if tensor.ndim > 0), None)


def classes_last(scores: torch.Tensor, positions: int | None) -> torch.Tensor:
    """Converts sequence scores from [batch, classes, positions], as PyTorch's losses take them, to [batch, positions, classes]."""
    return scores.transpose(1, 2) if scores.ndim == 3 and scores.shape[1] != positions and scores.shape[2] == positions else scores


class Objective:
    def __init__(self, model: nn.Module, signature: Signature, name: str | None, own: Callable[..., Any] | None, smoothing: float) -> None:
        """`name` is the job's --loss, which takes precedence over the file's loss `own`."""
        self._model = model
        self._name = name
        self._own = own if name is None else None
        self._output = name.removeprefix("output:") if name is not None and name.startswith("output:") else None
        self._takes_labels = "labels" in signature.names
        self._smoothing = smoothing
        # How far the module shifts the labels for its own cross-entropy, or -1 if it computes another loss.
        self._shift: int | None = None
        if isinstance(self._own, nn.Module) and any(parameter.requires_grad for parameter in self._own.parameters()):
            raise UsageError("the loss has parameters of its own, which would not be trained; move them into the module")
        if isinstance(self._own, nn.Module) and getattr(self._own, "reduction", None) == "sum":
            raise UsageError('the loss has reduction="sum", but the trainers combine means; use reduction="mean"')

    def __call__(self, batch: Batch, training: bool) -> Result:
        target = batch.target
        is_default = self._name is None and self._own is None
        gets_labels = self._takes_labels and target is not None and (self._output is not None or (is_default and batch.named_target))
        output = self._model(*batch.args, **batch.kwargs, **({"labels": target} if gets_labels else {}))
        scores = scores_of(output)
        if scores is not None and _is_index(target) and target.ndim == 2:
            scores = classes_last(scores, target.shape[1])
        if self._own is not None:
            return self._custom(self._own(output, target), batch, scores, target)
        if gets_labels or self._output is not None or target is None:
            return self._from_module(output, batch, scores)
        if scores is None or not isinstance(target, torch.Tensor):
            raise UsageError("the built-in losses need one tensor of scores and one of labels; define loss(output, target) in the file")
        name = self._name or ("softmax-ce" if _is_index(target) else "mse")
        if name not in ("softmax-ce", "soft-ce"):
            self._refuse_smoothing(f"the loss {name}")
            return _elementwise(name, scores.float(), target)
        return _cross_entropy(name, scores.float(), target, self._smoothing if training else 0)

    def _refuse_smoothing(self, loss: str) -> None:
        if self._smoothing > 0:
            raise UsageError(f"--label-smoothing applies to the built-in cross-entropy, but the job uses {loss}; remove the flag")

    def _from_module(self, output: Any, batch: Batch, scores: torch.Tensor | None) -> Result:
        name, target = self._output or "loss", batch.target
        loss = output if isinstance(output, torch.Tensor) and (output.ndim == 0 or self._output is not None) else _field(output, name)
        if loss is None:
            reason = "the samples have no labels, and " if target is None else ""
            raise UsageError(f"{reason}the module's output has no tensor '{name}'; return it, or define loss(output, target) in the file")
        if scores is not None and scores.ndim == 3 and _are_classes(scores, target):
            if self._shift is None and loss.ndim == 0 and loss.isfinite():
                self._shift = _find_shift(loss.item(), scores.detach().float(), target)
            if self._shift == 1 and not batch.named_target:
                raise UsageError("the module shifts the labels by one token, but the data has done that already; omit --loss")
            target = _shifted(target, self._shift) if self._shift in (0, 1) else None
        return self._custom(loss, batch, None if scores is loss else scores, target)

    def _custom(self, loss: Any, batch: Batch, scores: torch.Tensor | None, target: Any) -> Result:
        """Multiplies a mean loss by its denominator, so that batches of any size combine to the right mean."""
        self._refuse_smoothing("a loss of its own")
        if not isinstance(loss, torch.Tensor) or loss.numel() not in (1, batch.count):
            found = f"the shape {list(loss.shape)}" if isinstance(loss, torch.Tensor) else f"the type {type(loss).__name__}"
            raise UsageError(f"the loss has {found}; return a tensor with the mean over the batch, or with one value per sample")
        count, correct, weight = batch.count, None, None
        if scores is not None and _are_classes(scores, target):
            count, correct = _count_correct(scores, target)
            weight = _total_weight(self._own, target)
            if count == 0 or weight == 0:
                # The mean over no labels is NaN.
                return Result(scores.float().sum() * 0, count, correct, scores, target, True, 0)
        is_per_sample = loss.numel() > 1 and isinstance(target, torch.Tensor) and target.numel() == loss.numel()
        loss_sum = loss.float().sum() if is_per_sample else loss.float().mean() * (weight or count)
        return Result(loss_sum, count, correct, scores, target, True, weight)


def _total_weight(loss: Any, target: torch.Tensor) -> float | None:
    """Returns what PyTorch's CrossEntropyLoss or NLLLoss divides by, or None for any other loss, even a modified subclass."""
    if getattr(type(loss), "forward", None) not in (nn.CrossEntropyLoss.forward, nn.NLLLoss.forward) or loss.reduction != "mean":
        return None
    labels = target[target != loss.ignore_index].long()
    return len(labels) if loss.weight is None else float(loss.weight[labels].float().sum())


def _field(output: Any, name: str) -> torch.Tensor | None:
    value = output.get(name) if isinstance(output, Mapping) else getattr(output, name, None)
    return value if isinstance(value, torch.Tensor) else None


def _is_index(target: Any) -> bool:
    return isinstance(target, torch.Tensor) and not target.is_floating_point()


def _class_axis(scores: torch.Tensor) -> int:
    return 2 if scores.ndim == 3 else 1


def _are_classes(scores: torch.Tensor, target: Any) -> bool:
    """Whether the target has one class index for each row of scores."""
    if scores.ndim < 2 or not _is_index(target):
        return False
    classes = scores.shape[_class_axis(scores)]
    return bool(classes > 1 and target.numel() * classes == scores.numel())


def _count_correct(scores: torch.Tensor, target: torch.Tensor) -> tuple[int, int]:
    """Returns the number of labels that are not ignored, and the number of correct predictions."""
    labels = target.long().flatten()
    return int((labels != IGNORED).sum()), int((scores.detach().argmax(_class_axis(scores)).flatten() == labels).sum())


def _shifted(target: torch.Tensor, shift: int) -> torch.Tensor:
    return functional.pad(target[:, shift:], (0, shift), value=IGNORED)


def _find_shift(loss: float, scores: torch.Tensor, target: torch.Tensor) -> int:
    """Causal language models of Hugging Face compare each position with the next label. Only their loss shows whether they do."""
    errors = [abs(functional.cross_entropy(scores.flatten(0, 1), _shifted(target, shift).flatten()).item() - loss) for shift in (0, 1)]
    fitting = [shift for shift in (0, 1) if errors[shift] <= 1e-4 * abs(loss)]
    return min(fitting, key=errors.__getitem__, default=-1)


def _mismatch(name: str, scores: torch.Tensor, target: torch.Tensor) -> UsageError:
    return UsageError(
        f"the module's scores have the shape {list(scores.shape)}, which does not fit {str(target.dtype).removeprefix('torch.')} labels "
        f"of the shape {list(target.shape)} with the loss {name}; change the module's last layer, or choose another --loss"
    )


def _cross_entropy(name: str, scores: torch.Tensor, target: torch.Tensor, smoothing: float) -> Result:
    rows = scores.flatten(0, 1) if scores.ndim == 3 else scores
    if _are_classes(scores, target):
        highest, classes = int(target.max()), rows.shape[1]
        if highest >= classes:
            raise UsageError(f"the data has the class {highest}, but the module predicts {classes} classes; give it one output per class")
        labels = target.long().reshape(len(rows), *rows.shape[2:])
        loss = functional.cross_entropy(rows, labels, reduction="sum", label_smoothing=smoothing)
        return Result(loss, *_count_correct(scores, target), scores, target)
    if name != "soft-ce" or scores.ndim < 2 or target.numel() != scores.numel():
        raise _mismatch(name, scores, target)
    shares = target.float().reshape(rows.shape)
    loss = functional.cross_entropy(rows, shares, reduction="sum", label_smoothing=smoothing)
    return Result(loss, *_count_correct(scores, shares.argmax(1)), scores, target)


def _elementwise(name: str, scores: torch.Tensor, target: torch.Tensor) -> Result:
    """The loss of a sample is the mean over its elements. Class indices are compared as one-hot rows."""
    if target.numel() != scores.numel() and not (scores.ndim == 2 and _are_classes(scores, target)):
        raise _mismatch(name, scores, target)
    rows, wanted = scores.reshape(len(scores), -1), target.reshape(len(scores), -1)
    if _is_index(target):
        counted = (wanted.long() != IGNORED).all(1)
        rows, wanted = rows[counted], wanted[counted]
    if wanted.shape != rows.shape:
        wanted = functional.one_hot(wanted[:, 0].long(), rows.shape[1])
    loss = _ELEMENT_LOSSES[name](rows, wanted.float(), reduction="sum") / math.prod(scores.shape[1:])
    correct = int((rows.detach() * (wanted - 0.5) > 0).all(1).sum()) if name == "bce" else None
    return Result(loss, len(rows), correct, scores, target)
