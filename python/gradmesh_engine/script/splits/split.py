"""The points at which a split of the model changes what a script's loops do. sharded.py and pipeline.py are the two splits."""

import contextlib
import os
from collections.abc import Callable, Mapping
from typing import Any

import torch

from ...model.state_dict import save_tensors, storable_state
from ...model.tensor_pieces import MIN_FILE_BYTES, TensorPieces
from ...node.protocol import Export, Join, Squares, Update
from ...node.replies import ModuleDescription, Status
from ...parts.split import Peers, sum_of_squares
from ..gradients.collectives import Allreduce
from ..gradients.replica import Replica
from ..loaders.samples import MicroBatch
from ..objects.attached import Attached


class Split:
    """This class itself stands for a whole model. The parts of a split one all run the script in step, and make the same calls."""

    # The connection to the replica's other parts.
    peers: Peers | None = None
    # Whether the parts divide each of the replica's batches among themselves.
    divides_batches = False

    def __init__(self, attached: Attached, replica: Replica) -> None:
        self.attached, self.replica = attached, replica

    # A step

    def divide(self, samples: MicroBatch, size: int | None) -> list[MicroBatch]:
        """Returns this part's micro-batches for some of the replica's samples. Each has at most `size` samples."""
        positions = samples.positions
        size = size or max(1, len(positions))
        return [MicroBatch(samples.epoch, positions[start : start + size]) for start in range(0, len(positions), size)]

    def assign(self, ranks: list[list[MicroBatch]]) -> list[MicroBatch]:
        """Returns this part's micro-batches, given the whole batches of each of the replica's ranks."""
        return [batch for batches in ranks for batch in batches]

    def micro_batch(self) -> contextlib.AbstractContextManager[None]:
        """Encloses the script's code for a micro-batch, and `end_micro_batch`. It raises `AbortedError` if the generation ends."""
        return contextlib.nullcontext()

    def backward_pass(self, weight: Callable[[], float]) -> contextlib.AbstractContextManager[None]:
        """Encloses a backward pass of the script."""
        return contextlib.nullcontext()

    def end_micro_batch(self, micro_batch: MicroBatch, loss: float, weight: float, is_last: bool) -> tuple[float, float]:
        """Takes this part's mean loss and its weight. Returns those that belong to the gradients which the slots then have."""
        return loss, weight

    def end_step(self) -> None:
        """Runs after the step's last micro-batch."""

    def drop_step(self) -> None:
        """Forgets the micro-batches of the current step."""

    def report(self) -> Status:
        """Returns further fields for the reply to a request `step`."""
        return {}

    def begin_update(self, update: Update) -> None:
        """Runs when the slots have got the mean gradients."""

    def gradient_squares(self, request: Squares) -> float:
        """Returns the sum of the squares of this part's summed gradients."""
        return sum_of_squares(self.replica.summed_gradients(request.gradients))

    # The script's calls

    def over_all_trainers(self, over_replicas: Allreduce | None, is_filler: bool) -> tuple[Allreduce | None, int]:
        """Returns the sum for `job.mean` and `job.all_gather`, and how many trainers of each replica contribute to it."""
        return over_replicas, 1

    def values_to_log(self, values: Mapping[str, Any]) -> Mapping[str, Any]:
        """Returns the values that this part logs."""
        return values

    def explain(self, error: BaseException) -> BaseException:
        """Returns the error to report when the script has raised this one."""
        return error

    # The trainer's requests

    def begin(self) -> None:
        """Runs when the script enters its loop over epochs."""

    def run_alone(self, on_model_call: Callable[[], None]) -> None:
        """Lets the script go on without the other parts until its next request. What the model computes meanwhile is wrong."""

    def before_request(self) -> None:
        """Runs before the script waits for the trainer."""

    def join(self, request: Join) -> None:
        """Runs once in each generation, when all parts are at the same point of the script."""

    def before_step(self) -> None:
        """Runs before the script computes a request. It may raise `AbortedError`."""

    def before_update(self, update: Update) -> None:
        """Runs before the script continues with the code after a step."""

    # The model's tensors

    def can_move(self, index: int) -> bool:
        """Whether a slot's tensor may move into the arena."""
        return True

    def hold_slots(self) -> None:
        """Runs when the slots' tensors have moved."""

    def distribute(self, local: torch.Tensor, shape: list[int] | None) -> torch.Tensor:
        """Returns the tensor of which packing.py has stored this part's rows."""
        return local

    def describe(self, description: ModuleDescription) -> None:
        """Completes the reply to `open`."""

    def warnings(self) -> list[str]:
        return []

    def save_result(self, request: Export) -> list[str]:
        """Writes the trained model, and returns the names of the further files next to it, or of its pieces."""
        model, (folder, name) = self.attached.model, os.path.split(request.path)
        state = storable_state(model, name)
        pieces = TensorPieces(folder, request.last_checkpoint)
        if not request.in_pieces or sum(tensor.numel() * tensor.element_size() for tensor in state.values()) < MIN_FILE_BYTES:
            save_tensors(state, request.path, request.metadata)
            return [*self.attached.pretrained().save(folder, request.metadata), *pieces.finish()]
        trained = {id(slot.tensor) for slot in self.attached.slots}
        parameters = {key: value for key, value in model.state_dict(keep_vars=True).items() if isinstance(value, torch.nn.Parameter)}
        pieces.add(name, state, request.metadata, {key for key, value in parameters.items() if id(value) not in trained})
        whole = [file for file in self.attached.pretrained().save(folder, request.metadata) if not pieces.replace(file)]
        return [*whole, *pieces.finish()]

    def skip_result(self) -> None:
        """Runs in the place of `save_result` in a job that has no model of its own."""
