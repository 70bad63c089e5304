"""Knows the operators that keep rows apart, and where their arguments and results have them."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch

from ..checks.trace import MEAN_REDUCTION, SUM_REDUCTION
from ..remote.operations import separate
from .deferred import Origin, Values, here, values_of
from .shards import Shard

_ELEMENTWISE = {"_to_copy", "clone", "alias", "where", "masked_fill", "log_sigmoid_backward", "softplus_backward"}
_LOSSES = {"mse_loss", "smooth_l1_loss", "huber_loss", "binary_cross_entropy", "binary_cross_entropy_with_logits", "soft_margin_loss"}
# These work along the dimensions in their argument `dim`. The first keep them, and the others drop them unless they have `keepdim`.
_ALONG = {"_softmax", "_log_softmax", "_softmax_backward_data", "_log_softmax_backward_data", "topk", "gather", "cat", "cumsum"}
_ALONG |= {"slice", "slice_backward", "split", "split_with_sizes"}
_DROPPING = {"sum", "mean", "amax", "amin", "argmax", "argmin", "max", "min", "any", "all", "logsumexp", "linalg_vector_norm"}
_DROPPING |= {"select", "unbind", "squeeze"}
# These treat each entry of the first dimension by itself.
_BATCHED = ("upsample_", "_upsample_", "avg_pool2d", "avg_pool3d", "_adaptive_avg_pool", "max_pool2d_with", "max_pool3d_with")
_SIZE_ARGUMENTS = ("size", "input_size", "input_sizes")


@dataclass
class Plan:
    """How to compute an operator in parts. Part 0 is the script's."""

    arguments: dict[str, Any]
    # The first argument whose rows are on trainers.
    lead: Values
    # The dimension in which the results have their rows, and the extent of each part there.
    dim: int = 0
    sizes: list[int] = field(default_factory=list)
    # The dimension of the rows in each argument that has any, by id.
    cuts: dict[int, int] = field(default_factory=dict)
    origins: frozenset[Origin] = frozenset()
    keeps_order: bool = False
    # For a reduction over the rows: it takes the parts of each result, and returns what the operator does.
    combine: Callable[[list[list[torch.Tensor]]], Any] | None = None

    def arguments_for(self, index: int) -> dict[str, Any]:
        arguments = dict(self.arguments)
        for name in arguments.keys() & _SIZE_ARGUMENTS:
            arguments[name] = [self.sizes[index] if dim == self.dim else size for dim, size in enumerate(arguments[name])]
        return arguments

    def on_meta(self) -> dict[str, Any]:
        """Returns the arguments of a view, for the whole tensor without its values."""
        shape, strides, offset = self.lead.geometry
        extent = offset + 1 + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))
        return self.arguments | {"self": torch.empty(extent, dtype=self.lead.own.dtype, device="meta").as_strided(shape, strides, offset)}

    def part_of(self, tensor: torch.Tensor, index: int) -> torch.Tensor | Shard:
        dim, values = self.cuts.get(id(tensor)), values_of(tensor)
        if values is not None and (values.dim, values.division()) == (dim, self.lead.division()):
            return values.shards[index - 1] if index else values.own
        sizes = _sizes_of(self.lead)
        return here(tensor) if dim is None else here(tensor).narrow(dim, sum(sizes[:index]), sizes[index])


def _sizes_of(values: Values) -> list[int]:
    return [values.own.shape[values.dim], *values.sizes]


def plan_for(operator: Any, arguments: dict[str, Any]) -> Plan | None:
    """Returns None if the rows must be fetched."""
    _, tensors = separate(arguments)
    found = [values for tensor in tensors if (values := values_of(tensor)) is not None]
    if not found or 0 in found[0].geometry[0] or arguments.pop("device", None) not in (None, found[0].own.device):
        return None
    lead, name = found[0], operator.__name__.partition(".")[0]
    plan = Plan(arguments, lead, lead.dim, _sizes_of(lead), origins=frozenset().union(*(values.origins for values in found)))
    if name in _ELEMENTWISE or name.removesuffix("_backward") in _LOSSES or torch.Tag.pointwise in operator.tags:
        fits = torch.Tag.nondeterministic_seeded not in operator.tags and _plan_elementwise(plan, name, operator)
    elif name.startswith("nll_loss"):
        fits = _plan_likelihood(plan, name)
    else:
        plan.cuts = dict.fromkeys(map(id, tensors), lead.dim)
        shape = lead.geometry[0]
        are_alike = all(tensor.ndim == len(shape) and tensor.shape[lead.dim] == shape[lead.dim] for tensor in tensors)
        fits = are_alike and (_plan_along(plan, name) if name in _ALONG | _DROPPING else _plan_shape(plan, name, operator))
    # An argument whose rows are in other places is fetched, after which the lead may be too.
    for tensor in separate(arguments)[1] if fits else ():
        plan.part_of(tensor, 0)
    return plan if fits and not lead.is_fetched() else None


def _plan_elementwise(plan: Plan, name: str, operator: Any) -> bool:
    shape, arguments = plan.lead.geometry[0], plan.arguments
    rows, from_end = shape[plan.dim], len(shape) - plan.dim
    plan.keeps_order = arguments.get("memory_format") in (None, torch.preserve_format)
    # A tensor that repeats its values, as the gradient of a sum does, need not travel whole.
    for key, value in arguments.items() if torch.Tag.pointwise in operator.tags else ():
        if type(value) is torch.Tensor and list(value.shape) == list(shape) and 0 in value.stride():
            arguments[key] = value[tuple(slice(None if stride else 1) for stride in value.stride())]
    _, tensors = separate(arguments)
    plan.dim = max(tensor.ndim for tensor in tensors) - from_end
    extents = {id(tensor): (tensor.ndim - from_end, tensor.shape[-from_end]) for tensor in tensors if tensor.ndim >= from_end}
    plan.cuts = {key: dim for key, (dim, size) in extents.items() if size == rows}
    if name.removesuffix("_backward") in _LOSSES and (reduction := arguments.get("reduction", MEAN_REDUCTION)):
        if name in _LOSSES:
            _combine_as(plan, is_mean=reduction == MEAN_REDUCTION)
        elif reduction == MEAN_REDUCTION:
            arguments.update(grad_output=arguments["grad_output"] / arguments["self"].numel(), reduction=SUM_REDUCTION)
    return all(size in (1, rows) for _, size in extents.values())


def _plan_likelihood(plan: Plan, name: str) -> bool:
    """A mean divides by the weight of all labels, which the backward operator gets as an argument."""
    arguments = plan.arguments
    scores, labels, reduction = arguments["self"], arguments["target"], arguments["reduction"]
    has_rows = [scores, labels, *([arguments["grad_output"]] if name.endswith("backward") and not reduction else [])]
    plan.cuts = dict.fromkeys(map(id, has_rows), 0)

    def combine(parts: list[list[torch.Tensor]]) -> Any:
        losses, weight = parts[0], torch.stack(parts[1]).sum()
        if not reduction:
            return torch.cat(losses), weight
        return torch.stack(losses).sum() / (weight if reduction == MEAN_REDUCTION else 1), weight

    if name.endswith("forward"):
        arguments["reduction"], plan.combine = reduction and SUM_REDUCTION, combine
    return plan.dim == 0 and scores.ndim >= 2 and scores.element_size() >= 4 and labels.shape[:1] == scores.shape[:1] == (sum(plan.sizes),)


def _plan_along(plan: Plan, name: str) -> bool:
    arguments, shape = plan.arguments, plan.lead.geometry[0]
    given = arguments.get("dim", -1 if name == "topk" else 0 if name in _ALONG or name == "unbind" else None)
    dims = [given] if isinstance(given, int) else given or range(len(shape))
    if not all(-len(shape) <= dim < len(shape) for dim in dims):
        return False
    dims = {dim % len(shape) for dim in dims}
    if plan.dim not in dims:
        dropped = {dim for dim in dims if name != "squeeze" or shape[dim] == 1} if name in _DROPPING else ()
        plan.dim -= 0 if arguments.get("keepdim") else sum(dim < plan.dim for dim in dropped)
        return True
    if name in ("sum", "mean") and (arguments.get("dtype") or plan.lead.own.dtype) != torch.float16:
        return _combine_as(plan, is_mean=name == "mean")
    if not name.startswith("slice"):
        return False
    # Indexing makes such a slice of all rows.
    rows = arguments.get("input_sizes", shape)[plan.dim]
    return not arguments.get("start") and arguments.get("step", 1) == 1 and (arguments.get("end") is None or arguments["end"] >= rows)


def _plan_shape(plan: Plan, name: str, operator: Any) -> bool:
    arguments, shape = plan.arguments, plan.lead.geometry[0]
    if name in ("unsqueeze", "select_backward"):
        plan.dim += arguments["dim"] % (len(shape) + 1) <= plan.dim
    elif name in ("permute", "transpose", "t"):
        order = list(range(len(shape)))
        a, b = arguments.get("dim0", 0), arguments.get("dim1", -1)
        order[a], order[b] = order[b], order[a]
        plan.dim = [dim % len(shape) for dim in arguments.get("dims", order)].index(plan.dim)
    elif name == "expand":
        plan.dim += len(arguments["size"]) - len(shape)
        return arguments["size"][plan.dim] in (-1, shape[plan.lead.dim])
    elif name in ("view", "_unsafe_view") and "size" in arguments:
        return _plan_view(plan, list(operator(**plan.on_meta()).shape))
    else:
        return name.startswith(_BATCHED) and plan.dim == 0 and len(shape) >= 3 + (not name.startswith(("upsample_", "_upsample_")))
    return True


def _plan_view(plan: Plan, target: list[int]) -> bool:
    """The rows must begin a dimension of the result, in which each part has a whole extent."""
    shape = plan.lead.geometry[0]
    before, rows = math.prod(shape[: plan.dim]), shape[plan.dim]
    dim = next((dim for dim, size in enumerate(target) if math.prod(target[:dim]) == before and size > 1), None)
    if dim is None or any(size * target[dim] % rows for size in plan.sizes):
        return False
    plan.arguments["size"], plan.dim, plan.sizes = target, dim, [size * target[dim] // rows for size in plan.sizes]
    return True


def _combine_as(plan: Plan, is_mean: bool) -> bool:
    sizes = plan.sizes

    def combine(parts: list[list[torch.Tensor]]) -> torch.Tensor:
        terms = [(part, size / sum(sizes)) for part, size in zip(parts[0], sizes, strict=True) if size > 0]
        wide = torch.promote_types(terms[0][0].dtype, torch.float32) if terms[0][0].is_floating_point() else terms[0][0].dtype
        return torch.stack([part.to(wide) * share if is_mean else part.to(wide) for part, share in terms]).sum(0).to(terms[0][0].dtype)

    plan.combine = combine
    return True
