"""Follows the rows through the operators of a call, to find where they meet.

A numerical comparison misses a coupling that does not matter yet, such as a term with a tiny weight or a limit that has not been reached.
Two traces of the same operators with different numbers of rows show it: a tensor has rows if its shape differs between them. An operator
that turns rows into a tensor without rows is a reduction, and its result must never meet rows again.
"""

import enum
from collections.abc import Sequence
from typing import NamedTuple, NoReturn

from ..doubts import Doubt
from .trace import MEAN_REDUCTION, SUM_REDUCTION, Step

# In `Role.denominators`, this stands for the number of rows.
BY_ROWS = -1
# A count plus at most this much, which guards against a division by zero, is still a count.
_MAX_EPSILON = 1e-6

# These read only the shape and the type of their argument.
_IGNORE_VALUES = {"new_zeros", "new_ones", "new_full", "new_empty", "new_empty_strided", "is_same_size"}
_KEEP_VALUES = {"view", "_unsafe_view", "unsqueeze", "squeeze", "detach", "alias", "clone", "_to_copy", "neg", "select", "unbind", "expand"}
_MIX_A_DIMENSION = {"_softmax", "_log_softmax", "cumsum", "cumprod", "cummax", "cummin", "logcumsumexp", "sort", "flip", "roll", "topk"}
_CUT_A_DIMENSION = {"slice", "split", "split_with_sizes"}
_EXTREMES = {"max", "min", "amax", "amin", "aminmax", "any", "all", "_is_any_true", "_is_all_true"}
_COMPARISONS = {"eq", "ne", "gt", "ge", "lt", "le", "isnan", "isinf"}
_LOGIC = {"logical_not", "logical_and", "logical_or", "bitwise_not", "bitwise_and", "bitwise_or"}
_READS = {"_local_scalar_dense", "read", "equal", "allclose", "is_nonzero"}


class Is(enum.Enum):
    CONSTANT = enum.auto()
    ROWS = enum.auto()
    SUM = enum.auto()
    MEAN = enum.auto()
    # A minimum, a maximum or a truth value. If all parts agree on it, the whole does too.
    EXTREME = enum.auto()
    OTHER = enum.auto()


class Role(NamedTuple):
    """How a tensor depends on the rows. The parts of a mean are weighted by its `denominators`, which must all give the same weights."""

    kind: Is
    denominators: frozenset[int] = frozenset()
    # The operator that has reduced the rows.
    origin: str = ""


_CONSTANT, _ROWS = Role(Is.CONSTANT), Role(Is.ROWS)


def are_aligned(whole: Sequence[Step], part: Sequence[Step]) -> bool:
    return len(whole) == len(part) and all(a.name == b.name and len(a.shapes) == len(b.shapes) for a, b in zip(whole, part, strict=True))


def roles_of(whole: Sequence[Step], part: Sequence[Step], rows: int) -> list[list[Role]]:
    """Returns the role of each result of each step. Raises `Doubt` if rows interact."""
    roles = [[_ROWS]]
    for step, other in zip(whole[1:], part[1:], strict=True):
        inputs = [_CONSTANT if source is None else roles[source[0]][source[1]] for source in step.sources]
        if step.name in _IGNORE_VALUES or step.name.endswith("_like"):
            inputs = []
        _check_step(step, other, inputs, rows)
        roles.append([_role_of(step, other, inputs, place) for place in range(len(step.shapes))])
    return roles


def check_factors(whole: Sequence[Step], part: Sequence[Step], roles: list[list[Role]]) -> None:
    """Raises `Doubt` if a factor follows the number of rows, however slightly, unless it turns a sum into a mean."""
    for step, other in zip(whole, part, strict=True):
        inputs = {roles[source[0]][source[1]].kind for source in step.sources if source is not None}
        differs = any(type(a) is float and abs(a - b) > 0 for a, b in zip(step.factors, other.factors, strict=False))
        if differs and inputs <= {Is.CONSTANT, Is.ROWS}:
            raise Doubt(f"it computes with the number of its rows in {step.name.strip('_')}()")


def _interact(operator: str) -> NoReturn:
    raise Doubt(f"its rows interact in {operator.strip('_')}()")


def _varying(shape: Sequence[int], other: Sequence[int]) -> list[int]:
    return [dim for dim, (a, b) in enumerate(zip(shape, other, strict=False)) if a != b]


def _check_step(step: Step, other: Step, inputs: list[Role], rows: int) -> None:
    if step.is_own_noise and step.shapes == other.shapes:
        raise Doubt(f"it draws the same noise for all rows in {step.name}()")
    if step.name in _READS:
        for role in inputs:
            if role.kind is Is.ROWS and step.name in ("read", "_local_scalar_dense"):
                raise Doubt("its forward takes the values of its rows out of PyTorch, with tolist() or numpy()")
            if role.kind in (Is.SUM, Is.OTHER):
                raise Doubt(f"its forward reads a value that {role.origin}() has computed from all rows")
    if _ROWS not in inputs:
        return
    if any(len(_varying(a, b)) > 1 for a, b in zip(step.shapes, other.shapes, strict=True)):
        _interact(step.name)
    if "unique" in step.name or (step.arguments.get("scale_grad_by_freq") and step.needs_gradient[0]):
        _interact(step.name)
    if step.name in _CUT_A_DIMENSION:
        shape, dim = step.input_shapes[0], step.arguments.get("dim", 0)
        if shape[dim] == rows != other.input_shapes[0][dim] and step.shapes[0][dim] not in (0, rows):
            _interact(step.name)
    if step.name in _MIX_A_DIMENSION:
        shape, given = step.input_shapes[0], step.arguments.get("dim", step.arguments.get("dims", -1))
        dims = {dim % len(shape) for dim in (given if isinstance(given, list) else [given])} if shape else set()
        if not dims or dims & {*_varying(shape, other.input_shapes[0])}:
            _interact(step.name)


def _role_of(step: Step, other: Step, inputs: list[Role], place: int) -> Role:
    reduced = [role for role in inputs if role.kind not in (Is.CONSTANT, Is.ROWS)]
    if step.shapes[place] != other.shapes[place]:
        if reduced:
            _interact(reduced[0].origin)
        # Noise differs from row to row as the arguments do.
        return _ROWS if _ROWS in inputs or step.is_own_noise else _CONSTANT
    if _ROWS in inputs:
        return Role(Is.OTHER, origin=step.name) if reduced else _reduction_of(step, place)
    if not reduced:
        return _CONSTANT
    kind, denominators = _combination_of(step, other, inputs, reduced)
    return Role(kind, denominators.union(*(role.denominators for role in reduced)), reduced[0].origin)


def _reduction_of(step: Step, place: int) -> Role:
    reduction = step.arguments.get("reduction", MEAN_REDUCTION if step.denominator is not None else None)
    if step.name in _EXTREMES and place == 0:
        return Role(Is.EXTREME, origin=step.name)
    if step.name in ("sum", "dot", "count_nonzero") or reduction == SUM_REDUCTION:
        return Role(Is.SUM, origin=step.name)
    if reduction == MEAN_REDUCTION and step.denominator is not None and place == 0:
        return Role(Is.MEAN, frozenset([step.denominator]), step.name)
    return Role(Is.OTHER, origin=step.name)


def _combination_of(step: Step, other: Step, inputs: list[Role], reduced: list[Role]) -> tuple[Is, frozenset[int]]:
    """Returns the kind of an operator's result if some inputs are reductions and none has rows, and the denominators that it adds."""
    name, kinds, none = step.name, [role.kind for role in inputs], frozenset[int]()
    first, number = reduced[0].kind, step.arguments.get("other")
    follows_rows = step.arguments != other.arguments
    if name in _COMPARISONS and len(reduced) == 1:
        # Each part can pass a threshold that their sum does not. It is different if all or none of something are counted.
        is_count = first is Is.SUM and step.is_integer and (number == 0 or (follows_rows and name in ("eq", "ne")))
        return Is.EXTREME if is_count or first in (Is.MEAN, Is.EXTREME) else Is.OTHER, none
    if {role.kind for role in reduced} == {Is.EXTREME} and (name in _KEEP_VALUES | _LOGIC | _EXTREMES or len(reduced) == 1):
        return Is.EXTREME, none
    if follows_rows:
        return (Is.MEAN, frozenset([BY_ROWS])) if first is Is.SUM and name in ("div", "mul") and len(inputs) == 1 else (Is.OTHER, none)
    if name in _KEEP_VALUES or name in ("sum", "mean"):
        return first, none
    if (name == "mul" and len(reduced) == 1) or (name == "div" and kinds[0] is first and kinds[1:] in ([], [Is.CONSTANT])):
        return first if step.arguments.get("rounding_mode") is None else Is.OTHER, none
    if step.denominator is not None and name.startswith("clamp") and kinds == [Is.SUM] and step.arguments.get("max") is None:
        return Is.SUM, frozenset([step.denominator])
    if step.denominator is not None and name == "div" and kinds == [Is.SUM, Is.SUM] and not step.needs_gradient[1]:
        return Is.MEAN, frozenset([step.denominator])
    if name in ("add", "sub", "rsub", "stack", "cat") and {role.kind for role in reduced} == {first}:
        # Each part would add a constant to a sum again.
        is_epsilon = isinstance(number, float) and 0 < number <= _MAX_EPSILON and not any(step.needs_gradient)
        has_constant = Is.CONSTANT in kinds or not (is_epsilon or number in (None, ..., 0))
        return Is.OTHER if first is Is.SUM and has_constant else first, none
    return Is.OTHER, none
