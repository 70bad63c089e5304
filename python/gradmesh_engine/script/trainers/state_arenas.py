"""Copies a script's state to and from its trainer's arenas, from which checkpoints and other trainers get it."""

from collections.abc import Callable, Sequence
from functools import partial

import torch

from ...differences import report_difference
from ...errors import is_device_full
from ...node.channel import Channel, forget_arenas, shared_tensor
from ...node.protocol import Arena, Place, Request, Start
from ...node.replies import ClaimState, Resize
from ...node.settings import Settings
from ..objects import packing
from ..splits.split import Split
from ..state.script_state import ScriptState

# This makes the trainer hash the copy on the host instead.
NO_DIGEST = "0" * 16


class StateArenas:
    """The `parameters` arena has the model. The `optimizer` arena has all other state, and its size follows that of the state.

    If the trainers of a node share their state, both arenas move whenever they are written, and this process maps them only while it
    copies. The workers that a loader forks would otherwise keep them in memory.
    """

    def __init__(self, state: ScriptState, split: Split, channel: Channel, settings: Settings) -> None:
        self._state, self._split, self._channel, self._settings = state, split, channel, settings
        self._attached, self._replica = split.attached, split.replica
        self.frozen_sums = state.frozen.sums
        # The arenas that lack the script's latest step.
        self.outdated: set[Arena] = set()
        # Whether the script has taken over the state of a checkpoint or of another trainer.
        self.is_loaded = False
        self._has_moved_optimizers = False
        self._is_shared = False
        # Where the `optimizer` arena is, and where the `parameters` arena is if it is shared.
        self.place: Place | None = None
        self.shared_parameters: Place | None = None
        self._move_to(None)

    def follow(self, request: Request) -> None:
        """Takes the places of the arenas from a request, if they may have moved."""
        if isinstance(request, Start):
            self._is_shared = request.shares_state
        if isinstance(request, Start) or "optimizer" in request.stale:
            self._move_to(request.optimizer)
        if "parameters" in request.stale:
            self.shared_parameters = request.shared_parameters

    def _move_to(self, place: Place | None) -> None:
        if place is not None and self.place is not None and place["id"] != self.place["id"]:
            # The old arena is freed once no tensor uses it.
            forget_arenas()
        self.place = place
        self._values = shared_tensor(None if self._is_shared else place)

    def load(self, arenas: Sequence[Arena], is_in_loops: bool) -> bool:
        """Takes over the arenas that the trainer has changed. Returns false if only a restart of the script can do that."""
        self.outdated.difference_update(arenas)
        if "optimizer" in arenas:
            values = _mapped_while_used(self.place) if self._is_shared else self._values
            state = packing.unpack(values, self._split.distribute, uploads=False)
            if is_in_loops and not self._state.is_reachable(state):
                return False
            if state is not None:
                self._state.is_ahead_of_script = not is_in_loops and state["isInEpoch"]
                self._state.restore(state)
                self.is_loaded = True
            else:
                # The job starts from the script's own parameters.
                return not self.is_loaded
        if "parameters" in arenas:
            self._load_parameters()
        return True

    def _load_parameters(self) -> None:
        self._replica.load(_mapped_while_used(self.shared_parameters) if self._is_shared else self._replica.parameters)

    def store(self, arena: Arena) -> None:
        self.outdated.discard(arena)
        if arena == "optimizer":
            self._check_unshared()
            self._pack_state()
        elif self._is_shared:
            self.shared_parameters = self._store_shared(arena, self._replica.sum.floats, self._replica.stored_digest, self._replica.store)
        else:
            self._replica.store(self._replica.parameters)

    def _store_shared(self, arena: Arena, floats: int, digest_of: Callable[[], str], write: Callable[[torch.Tensor], None]) -> Place:
        """Writes a new arena, unless another trainer of the node has the same values in one. Returns the place of either."""
        try:
            digest = digest_of()
        except RuntimeError as error:
            # The state must still be saved after a pass that has filled the device.
            if not is_device_full(error):
                raise
            digest = None
        claim = self._channel.ask("claimState", ClaimState(arena=arena, floats=floats, digest=digest))
        place: Place = claim["place"]
        if not claim["isWritten"]:
            write(_mapped_while_used(place))
            self._channel.notify("stateWritten", {})
        return place

    def release(self) -> None:
        """Gives up shared arenas, because a step outdates them."""
        if self._is_shared and (self.place or self.shared_parameters):
            self.place = self.shared_parameters = None
            self._channel.notify("releaseState", {})

    def move_optimizers(self) -> None:
        """On a CPU, the optimizers' state of a split model moves into the arena after the first step, so that it is held only once."""
        if not (self._has_moved_optimizers or self._attached.is_on_gpu or self._settings.split is None):
            self._has_moved_optimizers = True
            self._pack_state()

    def digest(self) -> str:
        """Hashes what both arenas would hold, without copying it from the device."""
        self._check_unshared()
        parameters = [slot.tensor for slot in self._attached.slots]
        try:
            return packing.PackedState(self._state.collect()).digest([*parameters, self._replica.read_buffers()])
        except RuntimeError as error:
            if not is_device_full(error):
                raise
            return NO_DIGEST

    def _check_unshared(self) -> None:
        """Looks for changes to the tensors that the trainers do not share."""
        warning = self._attached.stray_warning()
        if warning is not None:
            report_difference(warning)

    def _pack_state(self) -> None:
        packed = packing.PackedState(self._state.collect())
        if self._is_shared:
            write = partial(packed.write, before=self._values, shared=[])
            self.place = self._store_shared("optimizer", packed.floats, partial(packed.digest, []), write)
            return
        # These tensors become views of the arena.
        shared = [] if self._settings.split is None else self._attached.optimizer_tensors()
        before = self._values
        # The trainer may still need the old values, for a rollback or a checkpoint. It then answers with another arena.
        may_be_held = self._settings.split is None and (self._settings.has_local_steps or self._settings.volatile)
        if packed.floats != len(before) or may_be_held:
            moving = sum(tensor.numel() for tensor in shared if packing.can_move(tensor))
            self._move_to(self._channel.ask("resize", Resize(floats=packed.floats, moving=moving)))
        packed.write(self._values, before, shared)


def _mapped_while_used(place: Place | None) -> torch.Tensor:
    values = shared_tensor(place)
    forget_arenas()
    return values
