"""Computes an operator on a `Deferred` tensor where its rows are, if row_rules.py knows that it keeps them apart. Any other fetches them.

This happens below autograd, so the operators of the backward pass come here too, and their gradients stay on the trainers as well.
"""

import functools
import pickle
import time
from collections.abc import Sequence
from typing import Any

import torch

from ...compat.torch import argument_names
from ...compat.torch_calls import composite_kernel_of, is_mutable, may_alias, result_count, unobserved
from ...compat.torch_tensors import tree_map_only
from ..messages import Operate, key_of
from ..remote.operations import operate, separate
from .deferred import Deferred, Values, alias_of, dense_strides, here
from .padded import compute_on_known
from .row_rules import Plan, plan_for
from .shards import Recipe, Shard

# A smaller result is fetched at once, so that the script gets an ordinary tensor.
_SMALL_BYTES = 2**16
_READ_ONLY_THE_FORM = ("_like", "new_zeros", "new_ones", "new_full", "new_empty", "new_empty_strided", "is_same_size")


def dispatch(operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    name = operator.__name__.partition(".")[0]
    if torch.is_inference_mode_enabled() and (kernel := composite_kernel_of(operator)) is not None:
        return kernel(*args, **kwargs)
    if name == "detach":
        # `nn.Parameter` expects the same class.
        return alias_of(args[0])
    if name.endswith(_READ_ONLY_THE_FORM):
        return operator(*tree_map_only(Deferred, _without_values, args), **kwargs)
    if not is_mutable(operator):
        arguments = dict(zip(argument_names(operator), args, strict=False)) | kwargs
        if (result := compute_on_known(operator, arguments)) is not None:
            return result
        if (plan := plan_for(operator, arguments)) is not None:
            began = time.perf_counter()
            result = _in_place(operator, plan)
            plan.lead.shards[0].trainer.link.row_seconds += time.perf_counter() - began
            return result
    fetch = (lambda tensor: tensor.deferred_values.get()) if may_alias(operator) else here
    given, options = tree_map_only(Deferred, fetch, (args, kwargs))
    result = operator(*given, **options)
    # An operator that works in place returns its argument.
    return args[0] if args and result is given[0] else result


def _without_values(tensor: torch.Tensor) -> torch.Tensor:
    return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device=tensor.device)


def _in_place(operator: Any, plan: Plan) -> Any:
    lead = plan.lead
    with torch.inference_mode(False), unobserved():
        views = _as_list(operator(**plan.on_meta())) if may_alias(operator) else []
        count = len(views) or result_count(operator)
        shards = [_send(operator, plan, index, count) for index in range(1, len(lead.shards) + 1)]
        outline, operands = separate(plan.arguments_for(0))
        result = operate(operator, outline, [plan.part_of(tensor, 0) for tensor in operands])
        parts = list(zip(_as_list(result), *shards, strict=True))
        if plan.combine is not None:
            for shard in [shard for own in shards for shard in own]:
                shard.ask()
            return plan.combine([[own, *(shard.get() for shard in others)] for own, *others in parts])
    tensors: list[torch.Tensor] = []
    for place, (own, *others) in enumerate(parts):
        geometry: Any = (list(views[place].shape), views[place].stride(), views[place].storage_offset()) if views else None
        shape = [sum(plan.sizes) if dim == plan.dim else size for dim, size in enumerate(own.shape)]
        # A part of one row does not show its order in memory.
        if plan.keeps_order and shape == list(lead.geometry[0]) and plan.sizes[0] < 2:
            geometry = geometry or (shape, dense_strides(shape, lead.geometry[1]), 0)
        values = Values(own, others, plan.dim, plan.sizes[1:], plan.origins, (lead.base or lead) if views else None, geometry)
        tensor = Deferred.of(values)
        tensors.append(values.read() if tensor.nbytes < _SMALL_BYTES and not views else tensor)
    return tensors[0] if isinstance(result, torch.Tensor) else type(result)(tensors)


def _as_list(result: Any) -> list[torch.Tensor]:
    return [result] if isinstance(result, torch.Tensor) else list(result)


def _send(operator: Any, plan: Plan, index: int, count: int) -> list[Shard]:
    """Lets a trainer compute its part, and returns the results."""
    first = plan.lead.shards[index - 1]
    outline, tensors = separate(plan.arguments_for(index))
    # The script may change its own tensors afterwards.
    operands = [plan.part_of(tensor, index) for tensor in tensors]
    operands = [operand if isinstance(operand, Shard) else operand.clone() for operand in operands]
    request = first.trainer.request(Operate(operator.name()), first.device, operands, [pickle.dumps(outline)])
    sources = [operand.recipe if isinstance(operand, Shard) else operand for operand in operands]

    def compute(place: int) -> torch.Tensor:
        given = [source() if isinstance(source, Recipe) else source for source in sources]
        with torch.inference_mode(False), unobserved():
            return _as_list(operate(operator, outline, given))[place]

    shards = [Shard(first.trainer, key_of(request.id, place), first.device, first.patience_seconds) for place in range(count)]
    for place, shard in enumerate(shards):
        shard.recipe = Recipe(functools.partial(compute, place))
    return shards
