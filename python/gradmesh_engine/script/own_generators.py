"""Notices a generator of the script from which its inner loop draws. All trainers would get the same numbers from it."""

from collections.abc import Generator
from typing import Any

import torch

from ..data.generators import state_of
from ..errors import warn_of_result
from .counters import script_variables

# A script that draws in each step does so in its first ones.
_WATCHED_STEPS = 3


class OwnGenerators:
    """Watches the instances of `torch.Generator` among the script's variables."""

    def __init__(self) -> None:
        self._remaining = _WATCHED_STEPS

    def watch(self, micro_batches: Generator[Any, None, None]) -> Generator[Any, None, None]:
        self._remaining -= 1
        variables = script_variables() if self._remaining >= 0 else {}
        found = {name: each for name, each in variables.items() if type(each) is torch.Generator and each is not torch.default_generator}
        # They may hold the previous batch and its activations.
        del variables
        before = {name: (generator.initial_seed(), state_of(generator)) for name, generator in found.items()}
        yield from micro_batches
        for name, (seed, state) in before.items():
            # A script that seeds it for each batch has decided which numbers it wants.
            if found[name].initial_seed() == seed and not torch.equal(state_of(found[name]), state):
                self._remaining = 0
                warn_of_result(
                    f"the inner loop draws from the generator '{name}', whose numbers repeat on each trainer; use the global one"
                )
