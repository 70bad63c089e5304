"""Training steps and evaluation of one part. The arenas hold only the part's pieces, and updates work on them as on a whole model."""

import contextlib
import io
import time
from collections.abc import Iterator
from typing import BinaryIO

import torch

from ..errors import UsageError, examples
from ..model.pretrained import PROCESSOR_NAMES
from ..model.tensors import Parameters, Slot, total_of
from ..node.channel import Channel, Message, bytes_of
from ..node.protocol import Evaluate, Export, Join, Squares, Start, Step, encode_number
from ..parts.export import Exporter
from ..parts.split import Peers, Piece, Split, StepGradients, describe_pieces, sum_of_squares
from ..step.step_sum import TAIL
from .objective import Result
from .runner import Runner
from .training import Training


def _open_split(runner: Runner, settings: Message, peers: Peers) -> Split:
    # Each of these modules takes a second to import.
    if settings["part"]["split"] == "pipeline":
        from .stages import Stages

        return Stages(runner, settings, peers)
    from .sharded import Sharded

    return Sharded(runner, settings, peers)


class _PartParameters(Parameters):
    """The trained pieces. A slot has the whole parameter as its `tensor`, and the piece's `shape`."""

    def __init__(self, split: Split) -> None:
        self._split = split
        self.pieces = [piece for piece in split.pieces if piece.parameter.requires_grad]
        # The values of the frozen pieces, until the split has got them.
        self.frozen: dict[str, torch.Tensor] = {}
        slots: list[Slot] = []
        for piece in self.pieces:
            slots.append(Slot(piece.name, piece.parameter, total_of(slots), piece.shape))
        self._use(slots)

    def bind(self, flat: torch.Tensor) -> None:
        self._follow(flat)
        frozen, self.frozen = self.frozen, {}
        self._split.hold(frozen | {slot.name: view for slot, view in zip(self.slots, self._views, strict=True)})

    def check_bound(self) -> None:
        """The split binds the parameters again before each computation."""


class PartTraining(Training):
    _parameters: _PartParameters

    def __init__(self, runner: Runner, settings: Message, channel: Channel) -> None:
        if updated := runner.objective.findings.updated:
            raise UsageError(f"the module changes its frozen parameters {examples(updated)}, which a split model cannot; train it unsplit")
        self._peers = Peers(channel, settings["part"])
        processors = [runner.program.value(name) for name in PROCESSOR_NAMES]
        self._exporter = Exporter(runner.model, processors) if self._peers.index == 0 else None
        self._split = _open_split(runner, settings, self._peers)
        # The denominator of the step's samples that have moved this part's buffers.
        self._own_denominator = 0.0
        super().__init__(runner, settings, channel)

    def _find_parameters(self) -> Parameters:
        return _PartParameters(self._split)

    def _place_module(self) -> None:
        """The pieces move when the engine starts."""

    def _write_parameters(self, file: BinaryIO) -> None:
        for piece in self._parameters.pieces:
            file.write(bytes_of(self._read(piece).float()))

    def _read(self, piece: Piece) -> torch.Tensor:
        assert self._runner.initial is not None
        return self._runner.initial.read(piece.name, piece.rows)

    def describe(self, trial: bool) -> Message:
        description = super().describe(trial)
        describe_pieces(description, self._parameters.pieces, self._peers.index)
        return description

    def start(self, request: Start) -> Message:
        frozen = [piece for piece in self._split.pieces if not piece.parameter.requires_grad]
        self._parameters.frozen = {piece.name: self._read(piece).to(self._runner.device, piece.parameter.dtype) for piece in frozen}
        return super().start(request)

    def _hook_gradients(self) -> None:
        self._step_gradients = StepGradients(self._sum)

    def join(self, request: Join) -> Message:
        self._split.join(request.message)
        return {}

    def step(self, request: Step) -> Message:
        started, gradients, samples = time.perf_counter(), self._step_gradients, len(request.batch["ids"])
        self._begin_micro_batch(request)
        if request.is_first:
            self._own_denominator = 0
        gradients.loss_scale, gradients.is_last = request.loss_scale or 1, request.is_last
        with self._allowing_one_sample() if samples < 2 * self._peers.count else contextlib.nullcontext():
            results = self._split.step(request.batch, gradients)
        self._buffers.check_bound()
        self._own_denominator += sum(result.denominator for result in results)
        outcome = self._replica_outcome(results)
        self._sum.totals.add(float(outcome["lossSum"]), outcome["denominator"], outcome["correct"] or 0, samples)
        if request.is_last:
            self._complete(request)
        return outcome | self._overflow(request) | self._report(started)

    def _complete(self, request: Step) -> None:
        """Fills in the rest of the `gradients` arena after the last micro-batch."""
        step_sum, host = self._sum, self._host["gradients"]
        step_sum.zero_unused()
        if self._buffers.total > 0:
            moved = step_sum.array[step_sum.buffer_range]
            changes = (self._buffers.read(moved) - self._statistics_before).cpu().double()
            moved.copy_(self._split.sum(changes * (self._own_denominator if self._split.divides_batch else step_sum.totals.weight)))
        step_sum.write_usage(step_sum.totals.weight)
        if self._on_device and not self._keeps_gradients(request):
            self._transfers.pin(host)
            self._transfers.copy(host[:-TAIL], step_sum.array[:-TAIL], "fromDevice")
        step_sum.totals.write(host)

    def squares(self, request: Squares) -> Message:
        gradients = (self._own if request.gradients == "device" else self._host)["gradients"]
        pairs = zip(self._parameters.slots, self._parameters.pieces, strict=True)
        return {"squares": encode_number(sum_of_squares([slot.view(gradients) for slot, piece in pairs if not piece.is_copy]))}

    def evaluate(self, request: Evaluate) -> Message:
        started = time.perf_counter()
        with self._holding(request.parameters), self._runner.evaluating():
            results = self._split.evaluate(request.batch | {"hasSameParameters": request.parameters is None})
        if self._metrics is not None and request.collect is not None:
            if request.collect == "first":
                self._metrics.clear()
            for scores, labels in self._scores_of_replica(results):
                self._metrics.add(scores, labels)
        return self._replica_outcome(results) | self._report(started)

    def export(self, request: Export) -> Message:
        """Writes the whole module from the last checkpoint. Only the first part is asked."""
        assert self._exporter is not None and self._runner.initial is not None and request.checkpoint is not None
        metadata = request.metadata | self._findings.as_metadata()
        files = self._exporter.from_checkpoint(request.checkpoint, self._runner.initial.read, request.path, metadata, request.prefix)
        return {"files": files}

    def _scores_of_replica(self, results: list[Result]) -> Iterator[tuple[torch.Tensor | None, torch.Tensor | None]]:
        """Yields the scores and the labels of all parts, so that each part arrives at the same metrics."""
        pairs = [(result.scores, result.labels) for result in results]
        own = io.BytesIO()
        torch.save([[value.to("cpu", copy=True) if isinstance(value, torch.Tensor) else None for value in pair] for pair in pairs], own)
        for data in self._peers.gather(own.getvalue()):
            yield from torch.load(io.BytesIO(data), weights_only=True)

    def _replica_outcome(self, results: list[Result]) -> Message:
        own = torch.zeros(5, dtype=torch.float64)
        for result in results:
            correct = (0, 0) if result.correct is None else (int(result.correct), 1)
            own += own.new_tensor([result.loss_sum.item(), result.denominator, result.count, *correct])
        loss_sum, denominator, count, correct_sum, classifies = self._split.sum(own).tolist()
        return {
            "lossSum": encode_number(loss_sum),
            "denominator": denominator,
            "labelCount": count,
            "correct": correct_sum if classifies else None,
        }

    def _report(self, started: float) -> Message:
        return {"computeMs": 1000 * (time.perf_counter() - started), "copied": self._copied, **self._split.report()}
