"""Keeps a script's state in the trainer's `optimizer` arena, whose size follows that of the state."""

from typing import Any

import torch

from ..node.channel import Channel, forget_arenas, shared_tensor
from ..node.protocol import Place
from . import packing
from .settings import Settings


class StateArena:
    def __init__(self, channel: Channel, settings: Settings, distribute: packing.Distribute) -> None:
        self._channel, self._fixed_sizes, self._distribute = channel, settings.fixed_sizes, distribute
        self.place: Place | None = None
        self.move_to(None)

    def move_to(self, place: Place | None) -> None:
        """Follows the trainer, which has resized the arena."""
        if place is not None and self.place is not None and place["id"] != self.place["id"]:
            # The old arena is freed once no tensor uses it.
            forget_arenas()
        self.place = place
        self._values = shared_tensor(place)

    def read(self) -> dict[str, Any] | None:
        """Returns None if the job has no state yet. The float32 tensors on a CPU use the arena's memory."""
        state: dict[str, Any] | None = packing.unpack(self._values, self._distribute)
        return state

    def write(self, state: dict[str, Any], shared: list[torch.Tensor]) -> None:
        """The tensors in `shared` move into the arena where that is possible, so that a CPU holds them only once."""
        packed, before = packing.PackedState(state, self._fixed_sizes), self._values
        if packed.floats != len(before):
            moving = sum(tensor.numel() for tensor in shared if packing.can_move(tensor))
            self.move_to(self._channel.ask("resize", {"floats": packed.floats, "moving": moving}))
        packed.write(self._values, before, shared)
