"""Finds from the trials how each value that a framework logs for a batch follows from those of the batch's parts."""

import functools
import itertools
import math
import operator
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, TypedDict

import torch

from ...data.weighting import Weighting, is_index, tensors_with_paths
from ...step.loss_check import LossCheck, Trial

# A rule must fit this many of the latest checks. The values of the first ones may all be 0, or consist of rounding errors.
_REMEMBERED_CHECKS = 3
# A rule is ruled out if its error is this many times that of the best one.
_WORSE_FACTOR = 3
# A smaller value may be the difference of two large ones, whose rounding errors it has.
_MIN_SCALE = 1e-2
# A share of so many samples is seldom 0 in one part and 1 in another.
_MANY_SAMPLES = 4
_MAX_NAMES, _MAX_TENSORS, _MAX_VALUES = 256, 16, 2**22


class Count(NamedTuple):
    """Something in one of a batch's tensors, of which a logged value may be a mean."""

    path: tuple[str | int, ...]
    # It counts the values that are at least 0 ("labels") or above 0 ("mask"), or adds them up ("lengths").
    kind: str
    # The number of positions that it skips at the start of each row.
    shift: int = 0
    # A batch of pairs may have the rows of all first members, and then those of all second ones.
    half: int | None = None

    def of(self, batch: Any) -> float:
        values = functools.reduce(operator.getitem, self.path, batch)
        values = values if self.half is None else values.chunk(2)[self.half]
        values = values[:, self.shift :] if self.shift else values
        return float((values if self.kind == "lengths" else values >= 0 if self.kind == "labels" else values > 0).sum())


class Rule(NamedTuple):
    """How the values of the parts combine.

    Attributes:
        kind: A "mean", a "sum", a "max" or a "min". A perplexity is the "exp" of a mean, and an RMSE its "root".
        weight: What a mean is over: what the adapter has "assumed", the "samples", or a `Count`.
    """

    kind: str
    weight: str | Count = "assumed"


class LoggedPart(TypedDict):
    """What one micro-batch contributes to a logged value. `rule` begins with the rule's kind."""

    value: float
    weight: float
    samples: int
    rule: str


class _Evidence(NamedTuple):
    """The absolute error of each rule in one check, and the size of the values."""

    errors: dict[Rule, float]
    scale: float


def join_parts(parts: Sequence[LoggedPart]) -> float:
    """Returns the value of the whole batch. Parts whose trainers have had different rules count by their samples."""
    is_agreed = all(part["rule"] == parts[0]["rule"] for part in parts)
    weights = [part["weight"] if is_agreed else part["samples"] for part in parts]
    return _join(parts[0]["rule"].partition(" ")[0], [part["value"] for part in parts], weights)


def _join(kind: str, values: list[float], weights: list[float]) -> float:
    if len(values) == 1:
        return values[0]
    if kind == "sum":
        return sum(values)
    if kind in ("max", "min"):
        return (max if kind == "max" else min)((value for value in values if not math.isnan(value)), default=math.nan)
    # The mean of a part without labels is NaN.
    counted = [(value, weight) for value, weight in zip(values, weights, strict=True) if weight > 0] or [(values[0], 1)]
    total = sum(weight for _, weight in counted)
    if all(value == counted[0][0] for value, _ in counted):
        return counted[0][0]
    if kind == "exp" and all(value > 0 for value, _ in counted):
        return math.prod(math.pow(value, weight / total) for value, weight in counted)
    if kind == "root":
        return math.sqrt(sum(value * value * weight for value, weight in counted) / total)
    return sum(value * weight for value, weight in counted) / total


class LogRules:
    """The trainers share each change of the rules under a new number, so that one that joins gets the latest.

    Attributes:
        uncombined: The names of the values that no rule fits, and that have not been reported.
    """

    def __init__(self, agree: Callable[[str, Any], tuple[Any, bool]], name: str) -> None:
        self._agree, self._name = agree, name
        self._version = 0
        self._rules: dict[str, Rule] = {}
        self._evidence: dict[str, deque[_Evidence]] = {}
        self._counts: set[Count] = set()
        self.uncombined: set[str] = set()

    def counts_in(self, batch: Any) -> dict[Count, float]:
        """Returns what the rules need to know of a micro-batch. Call it before the script can change that."""
        return _counted(self._counts, batch) if self._counts else {}

    def part(self, name: str, value: float, kind: str, weight: float, samples: int, counts: dict[Count, float]) -> LoggedPart:
        """`kind` and `weight` are those that the adapter assumes."""
        rule = self._rules.get(name, Rule(kind))
        if rule.weight == "assumed":
            return LoggedPart(value=value, weight=weight, samples=samples, rule=rule.kind)
        if isinstance(rule.weight, Count) and rule.weight in counts:
            return LoggedPart(value=value, weight=counts[rule.weight], samples=samples, rule=" ".join(map(str, (rule.kind, *rule.weight))))
        return LoggedPart(value=value, weight=samples, samples=samples, rule=f"{rule.kind} samples")

    def looks_like_unchecked_count(self, name: str, parts: Sequence[LoggedPart]) -> bool:
        """Whether parts that are about to be averaged may be counts. The trials show no rule for a value that is 0 or missing in them."""
        evidence, values = self._evidence.get(name), {part["value"] for part in parts}
        is_checked = name in self._rules and (not evidence or any(each.scale > 0 for each in evidence))
        if is_checked or parts[0]["rule"] != "mean" or len(values) == 1 or not all(float(value).is_integer() for value in values):
            return False
        return max(values) > 1 or min(part["samples"] for part in parts) >= _MANY_SAMPLES

    def learn(self, check: LossCheck, weighting: Weighting) -> None:
        """Gets a check whose gradients have added up with that weighting."""
        whole, *parts = check.trials[:3]
        names = [name for name, logged in whole.logged.items() if math.isfinite(logged.value)][:_MAX_NAMES]
        if not names:
            return
        self.follow()
        candidates = list(_possible_counts(whole))
        counts = [_counted(candidates, part.batch) for part in parts]
        rules = dict(self._rules)
        for name in names:
            evidence = self._evidence.setdefault(name, deque(maxlen=_REMEMBERED_CHECKS))
            if any(name in part.logged for part in parts):
                evidence.append(_evidence_of(name, whole, parts, counts, weighting))
                rules[name] = self._choose(name, Rule(whole.logged[name].kind), check)
        if rules != self._rules:
            self._take(self._agree(f"{self._name}_{self._version}", {name: list(rule) for name, rule in rules.items()})[0])

    def follow(self) -> None:
        """Takes the changes that other trainers have made."""
        while (rules := self._agree(f"{self._name}_{self._version}", None)[0]) is not None:
            self._take(rules)

    def _take(self, rules: dict[str, Any]) -> None:
        self._version += 1
        for name, (kind, weight) in rules.items():
            self._rules[name] = Rule(kind, weight if isinstance(weight, str) else Count(tuple(weight[0]), *weight[1:]))
        self._counts = {rule.weight for rule in self._rules.values() if isinstance(rule.weight, Count)}

    def _choose(self, name: str, assumed: Rule, check: LossCheck) -> Rule:
        evidence = self._evidence[name]
        errors = {rule: max(each.errors.get(rule, math.inf) for each in evidence) for rule in evidence[-1].errors}
        best, scale = min(errors.values()), max(each.scale for each in evidence)
        known = self._rules.get(name, assumed)
        if best > check.tolerance() * max(scale, _MIN_SCALE):
            self.uncombined.add(name)
            return assumed
        bound = _WORSE_FACTOR * best + check.tolerance("loss") / 5 * scale
        return next(rule for rule in (known, assumed, *errors) if errors.get(rule, math.inf) <= bound)


def _evidence_of(name: str, whole: Trial, parts: list[Trial], counts: list[dict[Count, float]], weighting: Weighting) -> _Evidence:
    """Tries all rules on one value, the most plausible first. A part may have logged nothing, if it has had nothing to measure."""
    present = [index for index, part in enumerate(parts) if name in part.logged]
    logged = [parts[index].logged[name] for index in present]
    weights: dict[str | Count, list[float]] = {
        "assumed": [
            parts[index].weight_under(weighting) if own.weight is None else own.weight for index, own in zip(present, logged, strict=True)
        ],
        "samples": [parts[index].count for index in present],
    }
    weights |= {count: [counts[index][count] for index in present] for count in counts[0] if all(count in own for own in counts)}
    rules = [Rule("mean", weight) for weight in weights] + [Rule(kind) for kind in ("sum", "max", "min")]
    rules += [Rule(kind, weight) for kind in ("exp", "root") for weight in ("assumed", "samples")]
    expected, values = whole.logged[name].value, [own.value for own in logged]
    # A count that ignores a part with a value of its own explains an extreme only by chance.
    has_value = [math.isfinite(value) and value != 0 for value in values]
    rules.sort(key=lambda rule: isinstance(rule.weight, Count) and 0 in itertools.compress(weights[rule.weight], has_value))
    errors = {rule: abs(_join(rule.kind, values, weights[rule.weight]) - expected) for rule in rules}
    scale = max(abs(value) for value in (expected, *values) if math.isfinite(value))
    return _Evidence({rule: math.inf if math.isnan(error) else error for rule, error in errors.items()}, scale)


def _possible_counts(whole: Trial) -> Iterator[Count]:
    for path, values in itertools.islice(tensors_with_paths(whole.batch, []), _MAX_TENSORS):
        if values.layout != torch.strided or values.is_nested or values.is_complex() or not 0 < values.numel() <= _MAX_VALUES:
            continue
        if not (is_index(values) or bool(((values == 0) | (values == 1)).all())):
            continue
        halves = (None, 0, 1) if len(values) == 2 * whole.count else (None,)
        kinds = ("labels", "mask", "lengths") if values.dim() == 1 else ("labels", "mask")
        for half, kind, shift in itertools.product(halves, kinds, (0, 1) if values.dim() == 2 else (0,)):
            yield Count(tuple(path), kind, shift, half)


def _counted(counts: Any, batch: Any) -> dict[Count, float]:
    found = {}
    for count in counts:
        try:
            found[count] = count.of(batch)
        except LookupError, AttributeError, TypeError:
            # This batch lacks the tensor.
            continue
    return found
