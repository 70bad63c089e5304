"""Notes how a part uses the module's weights. A trainer needs only the 16-bit cast of some, and only a few rows of others."""

from collections.abc import Iterable, Sequence
from typing import Any

import torch

from ...compat.torch_calls import function_of
from ...introspection import storage_address

_HALF_TYPES = (torch.float16, torch.bfloat16)


class Uses:
    def __init__(self, weights: Sequence[torch.Tensor] = (), inputs: Sequence[torch.Tensor] = ()) -> None:
        self._places = {id(weight): place for place, weight in enumerate(weights) if weight.requires_grad}
        self._inputs = {(storage_address(tensor), tensor.dtype): place for place, tensor in enumerate(inputs)}
        # A use is the type of a cast, the place of the argument that names the rows, or None for any other.
        self._uses: dict[int, set[torch.dtype | int | None]] = {}

    def note(self, name: str, tensors: Sequence[torch.Tensor], options: dict[str, Any]) -> None:
        for index, tensor in enumerate(tensors):
            if (place := self._places.get(id(tensor))) is not None:
                use = None
                if name == "_to_copy" and options.get("dtype") in _HALF_TYPES and tensor.dtype == torch.float32:
                    use = options["dtype"]
                elif name == "embedding" and index == 0:
                    use = self._inputs.get((storage_address(tensors[1]), tensors[1].dtype))
                self._uses.setdefault(place, set()).add(use)

    def note_graph(self, nodes: Iterable[Any]) -> None:
        """A custom function's backward pass may read a weight that its forward pass has only cast."""
        for node in nodes if any(None not in uses for uses in self._uses.values()) else ():
            edges = node.next_functions if function_of(node) else ()
            self.note("", [source.variable for source, _ in edges if hasattr(source, "variable")], {})

    def casts(self, dtype: torch.dtype) -> list[int]:
        return sorted(place for place, uses in self._uses.items() if uses == {dtype})

    def lookups(self) -> list[list[int]]:
        """Returns the place of each table, followed by those of its arguments."""
        tables = ((place, [use for use in uses if type(use) is int]) for place, uses in self._uses.items())
        return [[place, *sorted(arguments)] for place, arguments in tables if len(arguments) == len(self._uses[place])]
