"""What changes when a trainer has only a part of the model. The arenas hold its pieces, and updates treat them as a whole model."""

import io
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import BinaryIO

import torch

from ..errors import UsageError, examples
from ..model.pretrained import PROCESSOR_NAMES
from ..model.tensors import Parameters, Slot, total_of
from ..node.channel import Channel, bytes_of
from ..node.protocol import Export, Squares, Start, Step, encode_number
from ..node.replies import Empty, ExportReply, ModuleDescription, SquaresReply
from ..node.settings import Settings
from ..parts.export import Exporter
from ..parts.split import Peers, Piece, describe_pieces, sum_of_squares
from .objective import Result
from .runner import Runner
from .training import Training


def refuse_updated_parameters(runner: Runner) -> None:
    updated = runner.objective.findings.updated
    if updated:
        raise UsageError(f"the module changes its frozen parameters {examples(updated)}, which a split model cannot; train it unsplit")


class _PartParameters(Parameters):
    """The trained pieces. A slot has the whole parameter as its `tensor`, and the piece's `shape`."""

    def __init__(self, pieces: list[Piece], hold: Callable[[dict[str, torch.Tensor]], None]) -> None:
        self._hold = hold
        self.pieces = [piece for piece in pieces if piece.parameter.requires_grad]
        # The values of the frozen pieces, until the module has got them.
        self.frozen: dict[str, torch.Tensor] = {}
        slots: list[Slot] = []
        for piece in self.pieces:
            slots.append(Slot(piece.name, piece.parameter, total_of(slots), piece.shape))
        self._use(slots)

    def bind(self, flat: torch.Tensor) -> None:
        self._follow(flat)
        frozen, self.frozen = self.frozen, {}
        self._hold(frozen | {slot.name: view for slot, view in zip(self.slots, self._views, strict=True)})

    def check_bound(self) -> None:
        """The parameters are bound again before each computation."""


class PartTraining(Training, ABC):
    """Computes together with the replica's other parts. sharded.py and stages.py have the two ways to split a model.

    The module's buffers are real, and every part has all of them.
    """

    _parameters: _PartParameters
    # Whether each part computes some of the samples. Otherwise all samples pass through each part.
    _divides_batch = False

    def __init__(self, runner: Runner, settings: Settings, channel: Channel) -> None:
        refuse_updated_parameters(runner)
        assert settings.part is not None
        self._peers = Peers(channel, settings.part)
        processors = [runner.program.value(name) for name in PROCESSOR_NAMES]
        self._exporter = Exporter(runner.model, processors) if self._peers.index == 0 else None
        self._pieces = self._split(runner)
        # The denominator of the step's samples that have moved this part's buffers.
        self._own_denominator = 0.0
        super().__init__(runner, settings, channel)

    @abstractmethod
    def _split(self, runner: Runner) -> list[Piece]:
        """Prepares the split, and returns what this part holds, trained or frozen, in the order of `named_parameters()`."""

    @abstractmethod
    def _hold(self, values: dict[str, torch.Tensor]) -> None:
        """Makes the module compute with these tensors, without copying them if possible.

        They have the shapes and types of the pieces, and are on the device. The first call has all pieces. Later ones have the trained
        pieces, and come before each step and each evaluated batch, so that a copy can be refreshed.
        """

    @abstractmethod
    def _forward_backward_part(self, request: Step) -> list[Result]:
        """Computes a micro-batch of the replica, and adds this part's gradients of its summed loss.

        Each sample must be in the results of exactly one part, of which only the numbers are read. It raises `AbortedError` if the
        generation ends or another part dies.
        """

    @abstractmethod
    def _sum_over_parts(self, values: torch.Tensor) -> torch.Tensor:
        """Sums a float64 vector on the host over the replica. All parts get the same bits."""

    def _find_parameters(self) -> Parameters:
        return _PartParameters(self._pieces, self._hold)

    def _place_module(self) -> None:
        """The pieces move when the engine starts."""

    def _write_parameters(self, file: BinaryIO) -> None:
        for piece in self._parameters.pieces:
            file.write(bytes_of(self._read(piece).float()))

    def _read(self, piece: Piece) -> torch.Tensor:
        assert self._runner.initial is not None
        return self._runner.initial.read(piece.name, piece.rows)

    def describe(self, trial: bool) -> ModuleDescription:
        description = super().describe(trial)
        describe_pieces(description, self._parameters.pieces, self._peers.index)
        return description

    def start(self, request: Start) -> Empty:
        frozen = [piece for piece in self._pieces if not piece.parameter.requires_grad]
        self._parameters.frozen = {piece.name: self._read(piece).to(self._runner.device, piece.parameter.dtype) for piece in frozen}
        return super().start(request)

    def _forward_backward(self, request: Step) -> Result:
        samples = len(request.batch["ids"])
        with self._allowing_one_sample(samples < 2 * self._peers.count):
            results = self._forward_backward_part(request)
        if request.is_first:
            self._own_denominator = 0
        self._own_denominator += sum(result.denominator for result in results)
        total = self._total_of(results)
        self._record_forward(total, samples, request.is_last)
        return total

    def _write_buffer_changes(self) -> None:
        weight = self._own_denominator if self._divides_batch else self._sum.totals.weight
        changes = self._reducer.write_buffer_changes(1)
        changes.copy_(self._sum_over_parts(changes.cpu().double() * weight))

    def squares(self, request: Squares) -> SquaresReply:
        gradients = (self._own if request.gradients == "device" else self._host)["gradients"]
        pairs = zip(self._parameters.slots, self._parameters.pieces, strict=True)
        return {"squares": encode_number(sum_of_squares([slot.view(gradients) for slot, piece in pairs if not piece.is_copy]))}

    def export(self, request: Export) -> ExportReply:
        """Writes the whole module from the last checkpoint. Only the first part is asked."""
        assert self._exporter is not None and self._runner.initial is not None and request.checkpoint is not None
        metadata = request.metadata | self._findings.as_metadata()
        files = self._exporter.from_checkpoint(request.checkpoint, self._runner.initial.read, request.path, metadata, request.prefix)
        return {"files": files}

    def _scores_and_labels(self, results: list[Result]) -> Iterator[tuple[torch.Tensor | None, torch.Tensor | None]]:
        """Yields the scores and the labels of all parts, so that each part arrives at the same metrics."""
        pairs = super()._scores_and_labels(results)
        own = io.BytesIO()
        torch.save([[value.to("cpu", copy=True) if isinstance(value, torch.Tensor) else None for value in pair] for pair in pairs], own)
        for data in self._peers.gather(own.getvalue()):
            yield from torch.load(io.BytesIO(data), weights_only=True)

    def _total_of(self, results: list[Result]) -> Result:
        """Adds up the numbers of all parts' results."""
        own = torch.zeros(5, dtype=torch.float64)
        for result in results:
            correct = (0, 0) if result.correct is None else (int(result.correct), 1)
            own += own.new_tensor([result.loss_sum.item(), result.denominator, result.count, *correct])
        loss_sum, denominator, count, correct_sum, classifies = self._sum_over_parts(own)
        return Result(loss_sum, int(count), correct_sum if classifies else None, scores=None, target=None, weight=float(denominator))
