"""Copies a script's state to and from its trainer's arenas, from which checkpoints and other trainers get it."""

from collections.abc import Sequence

from ..errors import warn_of_result
from ..node.channel import Channel, forget_arenas, free_pages, shared_tensor
from ..node.protocol import Arena, Place
from ..node.replies import Resize
from ..node.settings import Settings
from . import packing
from .split import Split
from .state import ScriptState


class StateArenas:
    """The `parameters` arena has the model. The `optimizer` arena has all other state, and its size follows that of the state."""

    def __init__(self, state: ScriptState, split: Split, channel: Channel, settings: Settings) -> None:
        self._state, self._split, self._channel, self._settings = state, split, channel, settings
        self._attached, self._replica = split.attached, split.replica
        self.frozen_sums = self._attached.frozen_sums()
        # The arenas that lack the script's latest step.
        self.outdated: set[Arena] = set()
        # Whether the script has taken over the state of a checkpoint or of another trainer.
        self.is_loaded = False
        self._has_moved_optimizers = False
        self._has_pages = True
        # Where the `optimizer` arena is.
        self.place: Place | None = None
        self.move_to(None)

    def move_to(self, place: Place | None) -> None:
        """Follows the trainer, which has resized the `optimizer` arena."""
        if place is not None and self.place is not None and place["id"] != self.place["id"]:
            # The old arena is freed once no tensor uses it.
            forget_arenas()
        self.place = place
        self._values = shared_tensor(place)

    def load(self, arenas: Sequence[Arena], is_in_loops: bool) -> bool:
        """Takes over the arenas that the trainer has changed. Returns false if only a restart of the script can do that."""
        self.outdated.difference_update(arenas)
        self._has_pages |= bool(arenas)
        if "optimizer" in arenas:
            state = packing.unpack(self._values, self._split.distribute, uploads=False)
            if is_in_loops and not self._state.is_reachable(state):
                return False
            if state is not None:
                self._state.is_ahead_of_script = not is_in_loops and state["isInEpoch"]
                self._state.restore(state)
                self.is_loaded = True
            elif self.is_loaded:
                return False
            elif self._settings.fixed_sizes is None:
                # The job starts from the script's own parameters.
                return True
        if "parameters" in arenas:
            self._replica.load(self._replica.parameters)
        return True

    def store(self, arena: Arena) -> None:
        self.outdated.discard(arena)
        self._has_pages = True
        if arena == "parameters":
            self._replica.store(self._replica.parameters)
        else:
            self._check_unshared()
            self._pack_state()

    def free_outdated(self) -> None:
        """Returns the memory of the arenas to the system when a step has outdated them, if a GPU has the whole state."""
        settings = self._settings
        is_whole_on_gpu = self._attached.is_on_gpu and settings.split is None and settings.fixed_sizes is None
        # The other strategies work on the arenas.
        if self._has_pages and is_whole_on_gpu and not (settings.has_local_steps or settings.volatile):
            self._has_pages = False
            free_pages(self._replica.parameters_place, self._replica.sum.buffer_range.start)
            free_pages(self.place, len(self._values))

    def move_optimizers(self) -> None:
        """On a CPU, the optimizers' state of a split model moves into the arena after the first step, so that it is held only once."""
        if not (self._has_moved_optimizers or self._attached.is_on_gpu or self._settings.split is None):
            self._has_moved_optimizers = True
            self._pack_state()

    def digest(self) -> str:
        """Hashes what both arenas would hold, without copying it from the device."""
        self._check_unshared()
        parameters = [slot.tensor for slot in self._attached.slots]
        return packing.PackedState(self._state.collect()).digest([*parameters, self._replica.read_buffers()])

    def _check_unshared(self) -> None:
        """Looks for changes to the tensors that the trainers do not share."""
        self._attached.check_frozen(self.frozen_sums)
        warning = self._attached.stray_warning()
        if warning is not None:
            warn_of_result(warning)

    def _pack_state(self) -> None:
        packed = packing.PackedState(self._state.collect(), self._settings.fixed_sizes)
        # These tensors become views of the arena.
        shared = [] if self._settings.split is None else self._attached.optimizer_tensors()
        before = self._values
        if packed.floats != len(before):
            moving = sum(tensor.numel() for tensor in shared if packing.can_move(tensor))
            self.move_to(self._channel.ask("resize", Resize(floats=packed.floats, moving=moving)))
        packed.write(self._values, before, shared)
