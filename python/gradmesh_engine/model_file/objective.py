"""Runs the module on a batch and computes the loss: a built-in one, the file's own, or one that the module returns."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from ..data.batches import Batch, Signature, tensors_in
from ..data.labels import find_shift, has_next_tokens, input_with_labels
from ..data.weighting import IGNORED, is_index, shifted
from ..errors import UsageError
from .findings import Findings

_DENOMINATOR_USAGE = "def loss_denominator(output, target), which returns what the mean loss divides by, or as 1 for a summed loss"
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
    # None if the loss has no notion of a correct prediction. It is a tensor, because reading it would wait for the device.
    correct: torch.Tensor | None
    scores: torch.Tensor | None
    # The target, aligned with the scores. It may be on the host although they are not.
    target: Any
    # Whether the file or the module has computed the loss.
    is_custom: bool = False
    # The sum of the labels' weights, if the loss divides by that instead of their number.
    weight: float | None = None
    # Whether the custom loss has one value per sample.
    is_per_sample: bool = False
    # The target as the batch has it. `Runner.compute` sets it.
    labels: Any = None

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


@dataclass
class LossSettings:
    # The job's --loss, which takes precedence over the file's loss.
    name: str | None = None
    smoothing: float = 0
    # The file's `loss` and `loss_denominator`.
    own: Callable[..., Any] | None = None
    denominator: Any = None


class Objective:
    def __init__(self, model: nn.Module, signature: Signature, settings: LossSettings, findings: Findings) -> None:
        name, stated = settings.name, settings.denominator
        self.findings = findings
        self._model = model
        self._signature = signature
        self._name = name
        self._own = settings.own if name is None else None
        self._output = name.removeprefix("output:") if name is not None and name.startswith("output:") else None
        self._smoothing = settings.smoothing
        self.is_default = name is None and self._own is None
        # How far the module shifts the labels for its own cross-entropy, or -1 if it computes another loss.
        self._measured_shift: int | None = None
        if isinstance(self._own, nn.Module) and any(parameter.requires_grad for parameter in self._own.parameters()):
            raise UsageError("the loss has parameters of its own, which would not be trained; move them into the module")
        if not (stated is None or callable(stated) or (isinstance(stated, int | float) and stated == 1)):
            raise UsageError(f"loss_denominator is {stated!r:.100}; define it as {_DENOMINATOR_USAGE}")
        self._denominator = stated if callable(stated) else None
        self._is_stated_sum = stated is not None and not callable(stated)
        self._is_stated_sum |= stated is None and isinstance(self._own, nn.Module) and getattr(self._own, "reduction", None) == "sum"
        # Whether the file leaves no doubt about what its loss divides by.
        self.knows_denominator = stated is not None or self._is_stated_sum or _is_plain_cross_entropy(self._own)

    @property
    def shift(self) -> int | None:
        """How far a custom loss shifts the labels, if that is known."""
        rule = self.findings.denominator
        if rule is not None and rule.by_labels:
            return rule.shift
        return 0 if _is_plain_cross_entropy(self._own) else None if self._measured_shift == -1 else self._measured_shift

    def may_take_labels(self, batch: Batch) -> bool:
        """Whether the job would use the module's own loss, but `forward` could take the labels only through **kwargs."""
        is_hidden = self._signature.takes_any and "labels" not in self._signature.names
        return is_hidden and self._smoothing == 0 and self._wants_module_loss(batch)

    def returns_loss(self, batch: Batch) -> bool:
        """Whether the module accepts the labels, and then returns a loss."""
        try:
            return self._loss_in(self._model(*batch.args, **batch.kwargs, labels=batch.target)) is not None
        except Exception:
            return False  # Any error that the labels have not caused comes up again without them.

    def uses_cross_entropy(self, batch: Batch) -> bool:
        """Whether the job computes the built-in cross-entropy for class labels."""
        return self._name in ("softmax-ce", "soft-ce") or (self.is_default and not self._gets_labels(batch))

    def scores(self, batch: Batch) -> torch.Tensor | None:
        return self._forward(batch)[1]

    def _wants_module_loss(self, batch: Batch) -> bool:
        return batch.target is not None and (self._output is not None or (self.is_default and batch.named_target))

    def _gets_labels(self, batch: Batch) -> bool:
        return ("labels" in self._signature.names or self.findings.passes_labels) and self._wants_module_loss(batch)

    def _forward(self, batch: Batch) -> tuple[Any, torch.Tensor | None]:
        target = batch.target
        output = self._model(*batch.args, **batch.kwargs, **({"labels": target} if self._gets_labels(batch) else {}))
        scores = scores_of(output)
        if scores is not None and is_index(target) and target.ndim == 2:
            scores = classes_last(scores, target.shape[1])
        return output, scores

    def __call__(self, batch: Batch, training: bool) -> Result:
        output, scores = self._forward(batch)
        if self._own is not None:
            loss = self._own(output, batch.target)
            return self._custom(loss, output, batch, scores, self._as_the_loss_sees(batch.on_host.target))
        target = batch.on_host.target
        if self._gets_labels(batch) or self._output is not None or target is None:
            return self._from_module(output, batch, scores)
        if scores is None or not isinstance(target, torch.Tensor):
            raise UsageError("the built-in losses need one tensor of scores and one of labels; define loss(output, target) in the file")
        name = self._name or ("softmax-ce" if is_index(target) else "mse")
        if name not in ("softmax-ce", "soft-ce"):
            self._refuse_smoothing(f"the loss {name}")
            return _elementwise(name, scores.float(), target, batch)
        if self.findings.shifts_labels and is_index(target) and target.ndim == 2 and not has_next_tokens(batch.on_host):
            target = shifted(target, 1)
        return _cross_entropy(name, scores.float(), target, batch, self._smoothing if training else 0)

    def _as_the_loss_sees(self, target: Any) -> Any:
        """Aligns sequences of labels with the scores of the file's loss, and leaves out the padding that it ignores."""
        rule = self.findings.denominator
        if is_index(target) and target.ndim == 2:
            if rule is not None and rule.by_labels:
                return rule.labels(target)
            if _is_plain_cross_entropy(self._own):
                return target.long().masked_fill(target == getattr(self._own, "ignore_index", IGNORED), IGNORED)
        return shifted(target, 1) if self.shift == 1 else target

    def _refuse_smoothing(self, loss: str) -> None:
        if self._smoothing > 0:
            raise UsageError(f"--label-smoothing applies to the built-in cross-entropy, but the job uses {loss}; remove the flag")

    def _loss_in(self, output: Any) -> torch.Tensor | None:
        is_loss = isinstance(output, torch.Tensor) and (output.ndim == 0 or self._output is not None)
        return output if is_loss else _field(output, self._output or "loss")

    def _from_module(self, output: Any, batch: Batch, scores: torch.Tensor | None) -> Result:
        name, target, loss = self._output or "loss", batch.on_host.target, self._loss_in(output)
        if loss is None:
            reason = "the samples have no labels, and " if target is None else ""
            raise UsageError(f"{reason}the module's output has no tensor '{name}'; return it, or define loss(output, target) in the file")
        if scores is not None and scores.ndim == 3 and _are_classes(scores, target):
            # An interrupted step of a sharded model may have computed with zeros, which fit every shift.
            if self.shift is None and self._measured_shift is None and loss.ndim == 0 and loss.isfinite() and scores.any():
                self._measured_shift = find_shift(loss.item(), scores.detach().float(), batch.target)
            if self.shift == 1 and not batch.named_target and input_with_labels(batch.on_host) is None and (target >= 0).any():
                raise UsageError("the module shifts the labels by one token, but the data has done that already; omit --loss")
            rule = self.findings.denominator
            target = None if self.shift is None else rule.labels(target) if rule and rule.by_labels else shifted(target, self.shift)
        return self._custom(loss, output, batch, None if scores is loss else scores, target)

    def _custom(self, loss: Any, output: Any, batch: Batch, scores: torch.Tensor | None, target: Any) -> Result:
        """Multiplies a mean loss by its denominator, so that batches of any size combine to the right mean.

        `target` is aligned with the scores, whereas the batch has the labels as the loss got them.
        """
        self._refuse_smoothing("a loss of its own")
        if not isinstance(loss, torch.Tensor) or loss.numel() not in (1, batch.count):
            found = f"the shape {list(loss.shape)}" if isinstance(loss, torch.Tensor) else f"the type {type(loss).__name__}"
            raise UsageError(f"the loss has {found}; return a tensor with the mean over the batch, or with one value per sample")
        self.findings.is_sum |= self._is_stated_sum
        has_classes = scores is not None and _are_classes(scores, target)
        count, correct = _count_correct(scores, target, batch) if scores is not None and has_classes else (batch.count, None)
        weight = self._weight(output, batch, has_classes)
        result = Result(loss, count, correct, scores, target, True, weight, loss.numel() > 1)
        has_label_per_value = result.is_per_sample and isinstance(target, torch.Tensor) and target.numel() == loss.numel()
        if result.denominator == 0:
            # The mean over no labels is NaN.
            has_graph = scores is not None and scores.requires_grad
            result.loss_sum = scores.float().sum() * 0 if scores is not None and has_graph else torch.zeros((), requires_grad=True)
        elif self.findings.is_sum or has_label_per_value or (result.is_per_sample and self._denominator is not None):
            result.loss_sum = loss.float().sum()
        else:
            result.loss_sum = loss.float().mean() * result.denominator
        return result

    def _weight(self, output: Any, batch: Batch, has_classes: bool) -> float | None:
        """Returns what a custom loss divides by, or None if that is the number of its labels or samples."""
        if self._denominator is not None:
            value = self._denominator(output, batch.target)
            is_number = isinstance(value, int | float) or (hasattr(value, "shape") and math.prod(value.shape) == 1)
            if not is_number or not 0 <= float(value) < math.inf:
                raise UsageError(f"loss_denominator() returned {value!r:.100}; return one number of at least 0")
            return float(value)
        if self.findings.denominator is not None:
            return self.findings.denominator.of(batch.count, batch.on_host.target)
        return _total_weight(self._own, batch.on_host.target) if has_classes and _is_plain_cross_entropy(self._own) else None


def _is_plain_cross_entropy(loss: Any) -> bool:
    """Whether the loss is PyTorch's mean CrossEntropyLoss or NLLLoss, and not a modified subclass."""
    return getattr(type(loss), "forward", None) in (nn.CrossEntropyLoss.forward, nn.NLLLoss.forward) and loss.reduction == "mean"


def _total_weight(loss: Any, target: torch.Tensor) -> float:
    labels = target[target != loss.ignore_index].long()
    return len(labels) if loss.weight is None else float(loss.weight[labels].float().sum())


def _field(output: Any, name: str) -> torch.Tensor | None:
    value = output.get(name) if isinstance(output, Mapping) else getattr(output, name, None)
    return value if isinstance(value, torch.Tensor) else None


def _class_axis(scores: torch.Tensor) -> int:
    return 2 if scores.ndim == 3 else 1


def _are_classes(scores: torch.Tensor, target: Any) -> bool:
    """Whether the target has one class index for each row of scores."""
    if scores.ndim < 2 or not is_index(target):
        return False
    classes = scores.shape[_class_axis(scores)]
    return bool(classes > 1 and target.numel() * classes == scores.numel())


def _count_correct(scores: torch.Tensor, target: torch.Tensor, batch: Batch) -> tuple[int, torch.Tensor]:
    """Returns the number of labels that are not ignored, and the number of correct predictions."""
    return int((target.long() != IGNORED).sum()), _matches(scores, batch.on_device(target))


def _matches(scores: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    return (scores.detach().argmax(_class_axis(scores)).flatten() == labels.long().flatten()).sum()


def _mismatch(name: str, scores: torch.Tensor, target: torch.Tensor) -> UsageError:
    return UsageError(
        f"the module's scores have the shape {list(scores.shape)}, which does not fit {str(target.dtype).removeprefix('torch.')} labels "
        f"of the shape {list(target.shape)} with the loss {name}; change the module's last layer, or choose another --loss"
    )


def _cross_entropy(name: str, scores: torch.Tensor, target: torch.Tensor, batch: Batch, smoothing: float) -> Result:
    rows = scores.flatten(0, 1) if scores.ndim == 3 else scores
    if _are_classes(scores, target):
        highest, classes = int(target.max()), rows.shape[1]
        if highest >= classes:
            raise UsageError(f"the data has the class {highest}, but the module predicts {classes} classes; give it one output per class")
        labels = batch.on_device(target).long().reshape(len(rows), *rows.shape[2:])
        loss = functional.cross_entropy(rows, labels, reduction="sum", label_smoothing=smoothing)
        return Result(loss, *_count_correct(scores, target, batch), scores, target)
    if name != "soft-ce" or scores.ndim < 2 or target.numel() != scores.numel():
        raise _mismatch(name, scores, target)
    if rows.shape[1] == 1:
        raise UsageError("loss soft-ce needs one output per class, but the module has only one, whose softmax is always 1; use --loss bce")
    shares = batch.on_device(target).float().reshape(rows.shape)
    loss = functional.cross_entropy(rows, shares, reduction="sum", label_smoothing=smoothing)
    return Result(loss, shares.numel() // shares.shape[1], _matches(scores, shares.argmax(1)), scores, target)


def _elementwise(name: str, scores: torch.Tensor, target: torch.Tensor, batch: Batch) -> Result:
    """The loss of a sample is the mean over its elements. Class indices are compared as one-hot rows."""
    if target.numel() != scores.numel() and not (scores.ndim == 2 and _are_classes(scores, target)):
        raise _mismatch(name, scores, target)
    rows, wanted = scores.reshape(len(scores), -1), target.reshape(len(scores), -1)
    if is_index(target):
        # Indexing with a mask would wait for the device.
        counted = (wanted.long() != IGNORED).all(1).nonzero().flatten()
        rows, wanted = rows[batch.on_device(counted)], wanted[counted]
        wanted = batch.on_device(wanted if wanted.shape == rows.shape else functional.one_hot(wanted[:, 0].long(), rows.shape[1]))
    else:
        wanted = batch.on_device(target).reshape(rows.shape)
    loss = _ELEMENT_LOSSES[name](rows, wanted.float(), reduction="sum") / math.prod(scores.shape[1:])
    correct = (rows.detach() * (wanted - 0.5) > 0).all(1).sum() if name == "bce" else None
    return Result(loss, len(rows), correct, scores, target)
