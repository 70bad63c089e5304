"""`--pipeline` for a model's file. A batch passes through the stages in micro-batches."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch import nn

from ..compat.torch_tensors import has_hooks
from ..data.batches import Batch
from ..errors import UsageError
from ..model.buffers import restoring_values
from ..node.protocol import BatchSpec, Evaluate, Join, Step
from ..node.replies import Empty, StepReply
from ..node.settings import JobPlan, Settings
from ..parts.cuts import decode_plan, holders_of, plan_stages
from ..parts.deferred import replace_data
from ..parts.link import Link, Packet
from ..parts.schedule import FileSchedule
from ..parts.section import Section
from ..parts.split import Piece
from ..parts.tied import TiedParameters
from ..parts.trace import named_state
from .objective import Result
from .runner import Runner
from .split_training import PartTraining

# With m micro-batches, each of K stages waits for (K - 1) / (m + K - 1) of a step, which is then less than a fifth.
_MICRO_BATCHES_PER_STAGE = 4
# If the first samples leave layers unused, this many further pairs from all over the dataset are traced.
_FURTHER_TRACES = 8


def fix_cuts(runner: Runner, settings: Settings, count: int) -> None:
    """Chooses the stages when a job is submitted, and adds them to its findings and its summary."""
    plan = settings.plan
    _micro_batches(runner, count)
    memory = plan.get("stageMemory") or []
    first, *further = [partial(_compute_pair, runner, plan, start) for start in _starts_of_pairs(runner, plan)]
    stages = plan_stages(runner.model, first, count, settings.cuts, memory, further_runs=further)
    runner.objective.findings.stages = stages.encode()
    runner.summary += stages.summary(runner.model)
    runner.notes += stages.warnings(runner.model, memory)


def _sample_count(runner: Runner, plan: JobPlan) -> int:
    return int(plan["batch"]["count"] if runner.data is None else runner.data.count)


def _starts_of_pairs(runner: Runner, plan: JobPlan) -> list[int]:
    last = max(0, _sample_count(runner, plan) - 2)
    return sorted({last * index // _FURTHER_TRACES for index in range(_FURTHER_TRACES + 1)})


def _compute_pair(runner: Runner, plan: JobPlan, start: int) -> Result:
    """Computes two samples of the file's dataset, or else of the batch that the node has sent."""
    end = min(start + 2, _sample_count(runner, plan))
    if runner.data is None:
        batch = runner.batch(plan["batch"]).part(start, end)
    else:
        batch = runner.batch({"split": "train", "ids": list(range(start, end))})
    return runner.compute(batch, {"ids": []}, training=True)


def _micro_batches(runner: Runner, stages: int) -> int:
    count = runner.program.value("pipeline_micro_batches")
    if count is not None and (not isinstance(count, int) or count < 1):
        raise UsageError(f"pipeline_micro_batches in {runner.program.file} must be a whole number of at least 1, not {count!r:.100}")
    return count or _MICRO_BATCHES_PER_STAGE * stages


class PipelineTraining(PartTraining):
    def _split(self, runner: Runner) -> list[Piece]:
        peers = self._peers
        fields = runner.objective.findings.stages
        assert fields is not None, "the submitting node has chosen the stages"
        self._plan = plan = decode_plan(fields)
        users = plan.users(runner.model)
        self._by_name = dict(runner.model.named_parameters())
        names = list(named_state(runner.model))
        self._foreign_buffers = [names[index] for index in plan.written if users[names[index]][0] != peers.index]
        self._micro_batches = _micro_batches(runner, peers.count) if plan.divides else 1
        self._link = Link(peers, runner.device)
        self._schedule = FileSchedule(self._link, peers.index, peers.count, runner.device)
        self._section: Section | None = None
        return [
            Piece(name, parameter, is_copy=users[name][0] != peers.index)
            for name, parameter in self._by_name.items()
            if peers.index in holders_of(parameter, users[name])
        ]

    def _hold(self, values: dict[str, torch.Tensor]) -> None:
        for name, tensor in values.items():
            if self._section is None:
                replace_data(self._by_name[name], tensor)
            else:
                self._by_name[name].data = tensor
        if self._section is None:
            self._open_section()

    def _open_section(self) -> None:
        model, device = self._runner.model, self._runner.device
        self._section = Section(model, self._plan, self._peers.index, device)
        self._tied = TiedParameters(model, self._plan, self._peers.index, self._link, device)
        # A dense gradient of a whole vocabulary for each micro-batch would take more time and memory than the rest of the layer.
        # A hook of the user's expects a dense one.
        without_hooks = {piece.parameter for piece in self._parameters.pieces if not has_hooks(piece.parameter)}
        for layer in model.modules():
            if isinstance(layer, nn.Embedding) and type(layer).forward is nn.Embedding.forward and device.type == "cpu":
                layer.sparse |= layer.weight in without_hooks and not layer.scale_grad_by_freq

    def join(self, _request: Join) -> Empty:
        self._schedule.reset()
        self._tied.reset()
        self._link.take_waited_ms()
        return {}

    def _forward_backward_part(self, request: Step) -> list[Result]:
        if request.is_first:
            self._tied.forget_gradients()
            self._tied.lent_for = None
        self._tied.lend("step")
        # The code before this stage's start may change buffers, but the replica must count only the changes of their own stage.
        with restoring_values(self._runner.model, self._foreign_buffers):
            results = self._run(request.batch, training=True)
        if request.is_last:
            self._tied.return_gradients(partial(self._sum.add_to_range, factor=1 / self._loss_scale))
        return results

    def _forward(self, request: Evaluate) -> list[Result]:
        if request.parameters is not None:
            self._tied.lent_for = None
        self._tied.lend("evaluation")
        with self._runner.evaluating():
            return self._run(request.batch, training=False)

    def _sum_over_parts(self, values: torch.Tensor) -> torch.Tensor:
        with self._link.waiting():
            return self._peers.all_gather(values).sum(0)

    def _outcome(self, result: Result, started: float) -> StepReply:
        return super()._outcome(result, started) | {"waitMs": self._link.take_waited_ms()}

    def _run(self, request: BatchSpec, training: bool) -> list[Result]:
        results: list[Result] = []
        computations = [partial(self._runner.compute, batch, own, training) for batch, own in self._divide(request)]
        self._schedule.run([partial(self._run_section, compute, results, training) for compute in computations], training)
        return results

    def _run_section(
        self, compute: Callable[[], Result], results: list[Result], training: bool, received: Packet | None
    ) -> Packet | torch.Tensor:
        """Returns a micro-batch's activations. The last stage adds to `results`, and returns the loss."""
        assert self._section is not None
        output = self._section.run(compute, received)
        if isinstance(output, Packet):
            return output
        # The scores of a language model are among the largest tensors of a step.
        keeps_scores = not training and self._runner.program.defines("compute_metrics")
        results.append(replace(output, loss_sum=output.loss_sum.detach(), scores=output.scores if keeps_scores else None))
        return output.loss_sum * (self._loss_scale if training else 1)

    def _divide(self, request: BatchSpec) -> list[tuple[Batch, BatchSpec]]:
        """Returns the micro-batches, each with the request from which its random numbers follow."""
        whole = self._runner.batch(request)
        host = whole.on_host
        count = min(whole.count, self._micro_batches) if _has_rows([host.args, host.kwargs, host.target], whole.count) else 1
        if count == 1:
            return [(whole, request)]
        parts = []
        for start, end in pairwise(whole.count * index // count for index in range(count + 1)):
            part = replace(whole.part(start, end), original=None)
            part = part if host is whole else part.uploaded_from(host.part(start, end))
            parts.append((part, request | {"ids": request["ids"][start:end]}))
        return parts


def _has_rows(value: Any, count: int) -> bool:
    """Whether `Batch.part` can divide a value. It cannot divide packed sequences or a graph, for example."""
    if isinstance(value, torch.Tensor):
        return bool(value.ndim == 0 or len(value) == count)
    if isinstance(value, Mapping) or type(value) in (list, tuple):
        return all(_has_rows(item, count) for item in (value.values() if isinstance(value, Mapping) else value))
    return value is None or isinstance(value, int | float | str)
