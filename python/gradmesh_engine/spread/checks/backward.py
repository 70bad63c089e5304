"""Reads from the autograd graph of a whole call what its backward pass will do."""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch

from ...compat.torch_calls import function_of
from ..copies.encoding import Message
from ..copies.snapshot import travels_by_value


@dataclass
class GraphFacts(Message):
    """Outputs, weights and arguments are named by their places."""

    # The pairs of outputs in which the second is computed from the first.
    dependencies: list[tuple[int, int]]
    # The weights that only some outputs depend on.
    optional_weights: list[int]
    # For each argument, the outputs that depend on it. It is empty unless two outputs share no argument, as those of two towers do.
    outputs_of_arguments: list[list[int]]
    runs_user_code: bool
    # Whether a weight gets its gradient in several terms, as one does that reentrant checkpoints share.
    accumulates_twice: bool = False
    uses_checkpoints: bool = False

    def separates(self, arguments: Sequence[torch.Tensor]) -> bool:
        """Whether the backward pass of one output could free the graph behind an argument that only another one depends on."""
        return any(outputs and arguments[place].grad_fn is not None for place, outputs in enumerate(self.outputs_of_arguments))


def describe_backward(
    outputs: Sequence[torch.Tensor], weights: Sequence[torch.Tensor], arguments: Sequence[torch.Tensor], has_hooks: bool
) -> GraphFacts:
    """The weights and the arguments must be leaves."""
    places = {(tensor.grad_fn, tensor.output_nr): place for place, tensor in enumerate(outputs) if tensor.grad_fn is not None}
    dependencies: list[tuple[int, int]] = []
    leaves: list[set[int]] = []
    functions = set()
    for (start, _), place in places.items():
        edges = _edges_below(start)
        dependencies += [(places[edge], place) for edge in edges if edge in places]
        leaves.append({id(node.variable) for node, _ in edges if hasattr(node, "variable")})
        functions |= {function_of(start), *(function_of(node) for node, _ in edges)}
    optional = [place for place, weight in enumerate(weights) if len({id(weight) in own for own in leaves}) > 1]
    used = [{place for place, argument in enumerate(arguments) if id(argument) in own} for own in leaves]
    dependents = []
    if any(a and b and not a & b for a, b in itertools.combinations(used, 2)):
        dependents = [[out for out, own in zip(places.values(), used, strict=True) if place in own] for place in range(len(arguments))]
    return GraphFacts(sorted(dependencies), optional, dependents, has_hooks or any(travels_by_value(kind) for kind in functions if kind))


def _edges_below(node: Any) -> set[tuple[Any, int]]:
    edges, seen = list(node.next_functions), set()
    while edges:
        edge = edges.pop()
        if edge[0] is not None and edge not in seen:
            seen.add(edge)
            edges += edge[0].next_functions
    return seen
