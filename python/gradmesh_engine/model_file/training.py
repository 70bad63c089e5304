"""Training steps, evaluation and export on the trainer's arenas.

On a CPU, the module's parameters are views of the `parameters` arena, and the gradients are written straight into the `gradients` arena.
If the job is `volatile`, the parameters may change during a step, so the module computes with a copy. On a device, the module always has a
copy. If the state is `resident`, that copy is the newer one and the optimizer runs on the device too.

A step reads nothing from a GPU until it has launched its whole backward pass, so that the GPU always has kernels queued.
"""

from __future__ import annotations

import contextlib
import math
import os
import tempfile
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, BinaryIO

import torch

from ..compat.torch import reached_leaves
from ..compat.versions import PYTORCH
from ..data.batches import Batch, tensors_in
from ..devices import transfers
from ..devices.digest import digest_of
from ..errors import UsageError, examples, logger
from ..model.buffers import Buffers
from ..model.frozen import FrozenState, absolute_sum, fingerprints
from ..model.modes import has_one_value_per_channel, using_running_statistics
from ..model.state_dict import save_weights
from ..model.sync_batch_norm import SyncBatchNorm, kind_of_batch_norm
from ..model.tensors import Parameters, describe_layout, write_values
from ..node.channel import Channel, forget_arenas, shared_tensor
from ..node.protocol import (
    Apply,
    BatchSpec,
    Digest,
    Download,
    Evaluate,
    Export,
    Group,
    Metrics,
    Place,
    Rate,
    Release,
    Start,
    Step,
    Update,
    Usage,
    encode_number,
)
from ..node.replies import DigestReply, Empty, ExportReply, GroupReply, ModelSignature, ModuleDescription, Status, StepReply
from ..node.settings import JobPlan, Settings
from ..step.reducer import Reducer
from ..step.step_sum import TAIL, Buckets, StepSum
from ..waits import loading
from . import metrics, optimizers
from .inspection import MAX_BACKWARD_PARAMETERS, Inspection
from .objective import Result
from .runner import Runner
from .scheduler import defines_scheduler

if TYPE_CHECKING:
    from ..keras_models.optimizer import KerasOptimizer


class Training:
    """Has a method for each of the trainer's requests. split_training.py extends it for a part of a model."""

    def __init__(self, runner: Runner, settings: Settings, channel: Channel) -> None:
        self._runner = runner
        self._channel = channel
        model, device = runner.model, runner.device
        self._on_device = settings.device is not None
        self._volatile = settings.volatile
        self._parameters = parameters = self._find_parameters()
        self._findings = findings = runner.objective.findings
        # Module.to() would give each owner of a shared buffer its own copy.
        self._buffers = Buffers(model, device)
        is_check = settings.mode == "check"
        if is_check:
            runner.notes += PYTORCH.warnings(torch.__version__)
            runner.notes += runner.program.warnings(own_data=runner.data is not None)
            self._inspect(settings.plan)
        self._buffers.add_parameters(model, findings.updated, device)
        keras = runner.keras
        has_own = runner.program.function("optimizer", optimizers.USAGE) is not None if keras is None else keras.has_optimizer
        owns_updates = not self._volatile or settings.local_updates
        self.resident = self._on_device and owns_updates and (has_own or settings.device_rule)
        self._file_optimizer = self._open_file_optimizer(settings) if has_own else None
        self._optimizer = self._file_optimizer or optimizers.JobOptimizer(settings.optimizer, parameters.slots)
        if is_check and not has_own and defines_scheduler(runner.program):
            raise UsageError(f"the scheduler in {runner.program.file} needs optimizer(model, lr) too; define that, or use --schedule")
        self._frozen: FrozenState | None = None
        self._place_module()
        compute_metrics = runner.program.function("compute_metrics", metrics.USAGE)
        self._metrics = None if compute_metrics is None else metrics.FileMetrics(compute_metrics)
        self._sum = StepSum(parameters.slots, self._buffers.total)
        self._transfers = transfers.Transfers(device, lambda message: channel.notify("warn", message))
        buckets = Buckets(parameters.slots, settings.buckets, settings.min_bucket_floats)
        self._reducer = Reducer(self._sum, buckets, self._buffers, self._transfers, channel)
        self._sync_batch_norm = SyncBatchNorm(model) if settings.sync_batch_norm else None
        # The trainer may ask for the initial values at any time, and a file without a name holds them without taking memory.
        self._initial = tempfile.TemporaryFile(dir=os.path.dirname(settings.source))  # noqa: SIM115
        self._write_parameters(self._initial)
        write_values(self._reducer.statistics, self._initial)
        self._initial.flush()
        self._evaluated: torch.Tensor | None = None
        self._loss_scale = 1.0
        self._single_samples = 0
        self._copied = self._transfers.copied

    def _inspect(self, plan: JobPlan) -> None:
        Inspection(self._runner, self._buffers, plan).run()

    def _find_parameters(self) -> Parameters:
        return Parameters(self._runner.model)

    def _place_module(self) -> None:
        self._runner.model.to(self._runner.device)
        self._frozen = FrozenState(self._runner.model, self._findings.updated)

    def _write_parameters(self, file: BinaryIO) -> None:
        write_values(self._parameters.slots, file)

    def _open_file_optimizer(self, settings: Settings) -> optimizers.FileOptimizer | KerasOptimizer:
        runner = self._runner
        if runner.keras is not None:
            return runner.keras.optimizer(self._parameters.slots, runner.notes)
        place = runner.device if self.resident else torch.device("cpu")
        frozen = FrozenState(runner.model) if settings.mode == "check" else None
        optimizer = optimizers.FileOptimizer(runner.program, runner.model, self._parameters, settings, place, self.resident)
        optimizer.use_scheduler(self._findings)
        if unused := optimizer.unused:
            runner.notes.append(f"the optimizer leaves out {len(unused)} parameters, which are not trained: {examples(unused)}")
        if frozen is None:
            return optimizer
        # The optimizer has taken a step by now, and so has run its hooks.
        if names := frozen.changed():
            raise UsageError(f"the optimizer changes the frozen parameters {examples(names)}, which cannot be shared; do that in forward()")
        if optimizer.scheduler is not None:
            runner.notes += optimizer.scheduler.warnings(self._findings)
        if rates := optimizer.fixed_rates(runner.model, settings.lr):
            runner.notes.append(f"optimizer() ignores its argument lr and uses {rates}, so --lr has no effect; pass lr to the optimizer")
        return optimizer

    def describe(self, trial: bool) -> ModuleDescription:
        runner = self._runner
        named = runner.model.named_parameters()
        frozen = {name: parameter for name, parameter in named if not parameter.requires_grad and name not in self._findings.updated}
        own = self._file_optimizer
        scheduler = None if own is None else own.scheduler
        signature = runner.whole_signature or ModelSignature(
            whole=None, frozen=list(frozen), frozenSum=encode_number(sum(map(absolute_sum, frozen.values())))
        )
        description: ModuleDescription = {
            "parameters": describe_layout(self._parameters.slots),
            "statistics": describe_layout(self._reducer.statistics),
            "findings": self._findings.encode(),
            "updated": self._findings.updated,
            "sumsLoss": self._findings.is_sum,
            "hasMetrics": self._metrics is not None,
            "scheduler": None if scheduler is None else {"name": scheduler.name, "interval": scheduler.interval},
            "summary": runner.summary,
            "buckets": self._reducer.buckets.starts,
            "frozen": signature["frozen"],
            "frozenSum": signature["frozenSum"],
            "whole": signature["whole"],
            "optimizerSize": None if own is None else own.size,
            "optimizerTensors": None if own is None else own.describe_state(),
            "optimizerName": None if own is None else own.name,
            "optimizerRate": None if own is None else own.rate(0, 0),
            "resident": self.resident,
            "isOnGpu": runner.device.type == "cuda",
            "pid": os.getpid(),
            "pipes": [],
            "initial": self._initial.fileno(),
            "notes": runner.notes,
            "differences": runner.differences,
            "batchNorm": kind_of_batch_norm(runner.model),
        }
        if trial:
            description["frozenValues"] = fingerprints(frozen, runner.model.get_parameter)
        if runner.data is not None:
            description["data"] = (
                runner.describe_data(self._parameters.total <= MAX_BACKWARD_PARAMETERS) if trial else runner.data.summary()
            )
        return description

    def start(self, request: Start) -> Empty:
        places = {"parameters": request.parameters, "gradients": request.gradients, "optimizer": request.optimizer}
        self._host = {name: shared_tensor(place) for name, place in places.items()}
        device = self._runner.device
        copies = {"parameters": self._on_device or self._volatile, "gradients": self._on_device, "optimizer": self.resident}
        self._own: dict[str, torch.Tensor] = {}
        for name, host in self._host.items():
            self._own[name] = torch.zeros_like(host, device=device) if copies[name] else host
            if name == "parameters":
                # This frees the module's own tensors before the other arrays are allocated.
                self._parameters.bind(self._own[name])
        self._sum.bind(self._own["gradients"])
        self._reducer.arena = self._host["gradients"]
        self._hook_gradients()
        return {}

    def _hook_gradients(self) -> None:
        """Each gradient moves into the step's sum as soon as it exists, so that they never take twice their memory."""
        self._runner.model.zero_grad()
        reducer = self._reducer
        reducer.hooks.listen(reducer.listener(lambda index: reducer.take_gradient(index, 1 / self._loss_scale)))

    def step(self, request: Step) -> StepReply:
        """Computes one micro-batch, and after the last one delivers the step's sum."""
        started = time.perf_counter()
        reducer = self._reducer
        self._load_state(request)
        if request.is_first:
            reducer.begin_step()
        reducer.keeps_sum = self.resident and request.keep_gradients
        self._loss_scale = request.loss_scale or 1
        with self._transfers.overlapping():
            result = self._forward_backward(request)
            if request.is_last:
                reducer.finish_step(in_buckets=True)
        self._parameters.check_bound()
        outcome = self._outcome(result, started)
        if self._runner.data is not None:
            outcome["waits"] = {"dataMs": loading.take(), "saveMs": 0, "beforeStepMs": 0}
        if request.is_last and reducer.keeps_sum and request.loss_scale is not None:
            # The trainer cannot see these gradients. The finite values of a step are far too small for their sum to overflow, and a
            # group's sum in progress leaves no overflow finite.
            outcome["overflow"] = not self._sum.array[:-TAIL].sum().isfinite().item()
        return outcome

    def _load_state(self, request: Step) -> None:
        if self.resident:
            self._upload(request.stale)
        elif request.is_first:
            self._upload(["parameters"])
        self._parameters.bind(self._own["parameters"])
        if request.is_first:
            self._buffers.load(self._own["parameters"][self._sum.buffer_range])

    def _forward_backward(self, request: Step) -> Result:
        with loading.running():
            batch = self._read_batch(request.batch)
        if self._sync_batch_norm is not None:
            self._sync_batch_norm.allreduce = self._channel.allreduce if request.allreduce else None
            self._sync_batch_norm.loss_scale = self._loss_scale
        with self._allowing_one_sample(batch.count == 1 and not request.allreduce):
            result = self._runner.compute(batch, request.batch, training=True)
        self._record_forward(result, batch.count, request.is_last)
        loss = result.loss_sum
        if not loss.requires_grad:
            raise UsageError("the loss does not depend on any trained parameter; check for detach(), no_grad() and --freeze")
        if request.is_last and self._can_overlap(loss):
            self._reducer.write_totals(all_used=True)
            self._reducer.is_overlapping = True
        if self._loss_scale != 1:
            loss = loss * self._loss_scale
        loss.backward()
        return result

    def _record_forward(self, result: Result, samples: int, is_last: bool) -> None:
        """Adds a micro-batch's loss to the step's sum, and after the last one the changes of the buffers."""
        self._buffers.check_bound()
        if self._frozen is not None:
            self._frozen.check_quickly()
        totals = self._sum.totals
        totals.add(weight=result.denominator, samples=samples)
        scalars = [scalar for scalar in (result.loss_sum, result.correct) if scalar is not None]
        self._transfers.read(scalars, lambda values: totals.add(loss_sum=values[0], correct=sum(values[1:])))
        if is_last and self._buffers.total > 0:
            self._write_buffer_changes()

    def _write_buffer_changes(self) -> None:
        self._reducer.write_buffer_changes(self._sum.totals.weight)

    def _can_overlap(self, loss: torch.Tensor) -> bool:
        """The first bucket says which parameters were used, so it can be sent early only if all of them will be."""
        if len(self._reducer.buckets.starts) == 1:
            return False
        reached = reached_leaves(loss)
        unused = {slot.tensor for index, slot in enumerate(self._sum.slots) if index not in self._sum.used}
        return reached is not None and unused <= reached

    def evaluate(self, request: Evaluate) -> StepReply:
        started = time.perf_counter()
        with self._holding(request.parameters):
            results = self._forward(request)
        if self._metrics is not None and request.collect is not None:
            if request.collect == "first":
                self._metrics.clear()
            for scores, labels in self._scores_and_labels(results):
                self._metrics.add(scores, labels)
        return self._outcome(self._total_of(results), started)

    def _forward(self, request: Evaluate) -> list[Result]:
        """Returns the results of this trainer's samples of a test batch, in their order."""
        batch = self._read_batch(request.batch)
        with self._runner.evaluating():
            return [self._runner.compute(batch, request.batch, training=False)]

    def _scores_and_labels(self, results: list[Result]) -> Iterator[tuple[torch.Tensor | None, Any]]:
        return ((result.scores, result.labels) for result in results)

    def _total_of(self, results: list[Result]) -> Result:
        return results[0]

    def metrics(self, _request: Metrics) -> dict[str, float]:
        assert self._metrics is not None
        return self._metrics.finish()

    def export(self, request: Export) -> ExportReply:
        folder = os.path.dirname(request.path)
        with self._holding(request.parameters):
            save_weights(self._runner.model, request.path, request.metadata | self._findings.as_metadata())
            files = self._runner.pretrained().save(folder, request.metadata)
            if self._runner.keras is not None:
                files += self._runner.keras.save(folder)
        return {"files": files}

    def release(self, _request: Release) -> Empty:
        self._evaluated = None
        self._parameters.bind(self._own["parameters"])
        forget_arenas()
        return {}

    def update(self, request: Update) -> Status:
        """Takes an optimizer step on the device."""
        self._upload([*request.stale, "gradients"] if request.gradients == "host" else request.stale)
        weights, gradients, total = self._own["parameters"], self._own["gradients"], self._parameters.total
        unused, missed = gradients[self._sum.usage_range] <= 0, weights[self._sum.usage_range]
        usage = None
        if unused.any() or missed.any():
            usage = [Usage(unused=a, missed=round(b)) for a, b in zip(unused.tolist(), missed.tolist(), strict=True)]
        scale = 1 if self._findings.is_sum else 1 / request.denominator
        update = optimizers.Update(request.rate, scale, **request.progress, usage=usage, norm=request.gradient_norm)
        self._optimizer.apply(weights[:total], gradients[:total], self._own["optimizer"], update)
        missed += unused
        weights[self._sum.buffer_range] += gradients[self._sum.buffer_range] / request.denominator
        return {"copied": self._copied}

    def group(self, request: Group) -> GroupReply:
        """Sums gradients with the other trainers of this node."""
        return self._reducer.group.handle(request) | {"copied": self._copied}

    def digest(self, request: Digest) -> DigestReply:
        self._upload(request.stale)
        return {"digest": digest_of([self._own["parameters"], self._own["optimizer"]]), "copied": self._copied}

    def download(self, request: Download) -> Status:
        self._upload(request.stale)
        self._transfers.copy(self._host[request.arena], self._own[request.arena], "fromDevice")
        return {"copied": self._copied}

    def apply(self, request: Apply) -> Empty:
        """Takes a step of the file's optimizer on the host. It runs in another thread, and may overlap a step of a volatile job."""
        weights, gradients, state = map(shared_tensor, (request.parameters, request.gradients, request.state))
        update = optimizers.Update(request.rate, request.scale, **request.progress, usage=request.usage, norm=request.gradient_norm)
        self._optimizer.apply(weights, gradients, state, update)
        return {}

    def rate(self, request: Rate) -> Status:
        """Returns the learning rate of the file's optimizer. It runs in the same thread as `apply`."""
        assert self._file_optimizer is not None
        rate = self._file_optimizer.rate(**request.progress)
        if rate is not None and not 0 <= rate < math.inf:
            raise UsageError(f"the learning rate after {request.progress['step']} steps is {rate}; check the scheduler")
        return {"rate": rate}

    @contextlib.contextmanager
    def _holding(self, parameters: Place | None) -> Iterator[None]:
        """Gives the module other parameters and buffers, by default the last such ones. The next step binds its own parameters again."""
        if parameters is not None:
            if self._frozen is not None:
                self._frozen.check()
            self._evaluated = None
            self._parameters.bind(self._own["parameters"])
            self._evaluated = shared_tensor(parameters)
            if self._on_device:
                self._evaluated = self._transfers.copy(torch.empty_like(self._own["parameters"]), self._evaluated, "toDevice")
        assert self._evaluated is not None
        # The buffers may be in use between two micro-batches.
        training = self._buffers.read(torch.empty_like(self._reducer.buffers_before))
        self._parameters.bind(self._evaluated)
        self._buffers.load(self._evaluated[self._sum.buffer_range])
        try:
            yield
            self._parameters.check_bound()
            self._buffers.check_bound()
        finally:
            self._buffers.load(training)

    @contextlib.contextmanager
    def _allowing_one_sample(self, may_have_one: bool) -> Iterator[None]:
        """The end of an epoch can leave a trainer with one sample, for which batch normalization raises an error. No sample is dropped."""
        fallback = using_running_statistics(self._runner.model, has_one_value_per_channel)
        with fallback if may_have_one else contextlib.nullcontext() as used:
            yield
        self._single_samples += bool(used)
        # After the first time, a line follows each time the count doubles.
        if used and self._single_samples.bit_count() == 1:
            logger.info(f"batch normalization used its running statistics for a batch of one sample ({self._single_samples} so far)")

    def _upload(self, arenas: Sequence[str]) -> None:
        for name in arenas:
            if self._own[name] is not self._host[name]:
                # The optimizer's state is copied too rarely to be worth pinning.
                if name != "optimizer":
                    self._transfers.pin(self._host[name])
                self._transfers.copy(self._own[name], self._host[name], "toDevice")

    def _read_batch(self, request: BatchSpec) -> Batch:
        batch = self._runner.batch(request)
        if self._on_device:
            tensors = tensors_in([batch.args, batch.kwargs, batch.target])
            self._copied["toDevice"] += sum(tensor.numel() * tensor.element_size() for tensor in tensors)
        return batch

    def _outcome(self, result: Result, started: float) -> StepReply:
        return {
            "lossSum": encode_number(result.loss_sum.item()),
            "denominator": result.denominator,
            "labelCount": result.count,
            "correct": None if result.correct is None else int(result.correct),
            "computeMs": 1000 * (time.perf_counter() - started),
            "copied": self._copied,
        }
