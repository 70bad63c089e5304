"""Training steps, evaluation and export on the trainer's arenas.

On a CPU, the module's parameters are views of the `parameters` arena, and the gradients are written straight into the `gradients` arena.
If the job is `volatile`, the parameters may change during a step, so the module computes with a copy. On a device, the module always has a
copy. If the state is `resident`, that copy is the newer one and the optimizer runs on the device too.

A step reads nothing from a GPU until it has launched its whole backward pass, so that the GPU always has kernels queued.
"""

import contextlib
import math
import os
import tempfile
import time
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, BinaryIO

import torch
from torch import nn

from ..compat.torch import BatchNorm
from ..compat.versions import PYTORCH
from ..data.batches import tensors_in
from ..devices import transfers
from ..devices.device_group import DeviceGroup
from ..devices.digest import digest_of
from ..errors import UsageError, examples, logger
from ..model.buffers import Buffers
from ..model.frozen import FrozenState, absolute_sum, fingerprints
from ..model.state_dict import save_weights
from ..model.sync_batch_norm import SyncBatchNorm
from ..model.tensors import Parameters, Slot, describe_layout, write_values
from ..node.channel import Channel, forget_arenas, shared_tensor
from ..node.protocol import (
    Apply,
    Digest,
    Download,
    Evaluate,
    Export,
    Group,
    Message,
    Metrics,
    Place,
    Rate,
    Release,
    Start,
    Step,
    Update,
    encode_number,
)
from ..step.step_sum import TAIL, Buckets, StepSum
from . import metrics, optimizers
from .backward import BackwardPass
from .inspection import MAX_BACKWARD_PARAMETERS, Inspection
from .objective import Result
from .runner import Runner
from .scheduler import defines_scheduler

if TYPE_CHECKING:
    from ..keras_models.optimizer import KerasOptimizer

# The name of the statistic that `Engine.usage` describes in actors/training/engines/engine.ts.
_USAGE_NAME = "@missed"


class Training:
    def __init__(self, runner: Runner, settings: Message, channel: Channel) -> None:
        self._runner = runner
        self._channel = channel
        model, device = runner.model, runner.device
        self._on_device = "device" in settings
        self._volatile = settings["volatile"]
        self._parameters = parameters = self._find_parameters()
        self._buckets = Buckets(parameters.slots, settings["buckets"], settings.get("minBucketFloats", 1))
        self._findings = findings = runner.objective.findings
        # Module.to() would give each owner of a shared buffer its own copy.
        self._buffers = Buffers(model, device)
        is_check = settings["mode"] == "check"
        if is_check:
            runner.notes += PYTORCH.warnings(torch.__version__)
            runner.notes += runner.program.warnings(own_data=runner.data is not None)
            self._inspect(settings["plan"])
        self._buffers.add_parameters(model, findings.updated, device)
        keras = runner.keras
        has_own = runner.program.function("optimizer", optimizers.USAGE) is not None if keras is None else keras.has_optimizer
        owns_updates = not self._volatile or settings.get("localUpdates", False)
        self.resident = self._on_device and owns_updates and (has_own or settings["deviceRule"])
        self._file_optimizer = self._open_file_optimizer(settings) if has_own else None
        self._optimizer = self._file_optimizer or optimizers.JobOptimizer(settings["optimizer"], parameters.slots)
        if is_check and not has_own and defines_scheduler(runner.program):
            raise UsageError(f"the scheduler in {runner.program.file} needs optimizer(model, lr) too; define that, or use --schedule")
        self._frozen: FrozenState | None = None
        self._place_module()
        compute_metrics = runner.program.function("compute_metrics", metrics.USAGE) if runner.has_findings else None
        self._metrics = None if compute_metrics is None else metrics.FileMetrics(compute_metrics)
        missed = torch.zeros(len(parameters.slots))
        self._usage_slots = [Slot(_USAGE_NAME, missed, self._buffers.total, missed.shape)] * runner.has_findings
        self._sync_batch_norm = SyncBatchNorm(model) if settings.get("syncBatchNorm") else None
        if self._sync_batch_norm is None and any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
            runner.notes.append("the module's SyncBatchNorm layers use each trainer's own batch, unless you pass --sync-batch-norm")
        # The trainer may ask for the initial values at any time, and a file without a name holds them without taking memory.
        self._initial = tempfile.TemporaryFile(dir=os.path.dirname(settings["source"]))  # noqa: SIM115
        self._write_parameters(self._initial)
        write_values(self._buffers.slots + self._usage_slots, self._initial)
        self._initial.flush()
        self._evaluated: torch.Tensor | None = None
        self._sum = StepSum(parameters.slots, self._buffers.total, runner.has_findings)
        self._single_samples = 0
        self._transfers = transfers.Transfers(device, lambda message: channel.notify("warn", message))
        self._copied = self._transfers.copied
        self._group = DeviceGroup(device, self._transfers, [parameters.total, *self._buckets.starts], self._summed_arrays)

    def _inspect(self, plan: Message) -> None:
        Inspection(self._runner, self._buffers, plan).run()

    def _find_parameters(self) -> Parameters:
        return Parameters(self._runner.model)

    def _place_module(self) -> None:
        self._runner.model.to(self._runner.device)
        if self._runner.has_findings:
            self._frozen = FrozenState(self._runner.model, self._findings.updated)

    def _write_parameters(self, file: BinaryIO) -> None:
        write_values(self._parameters.slots, file)

    def _open_file_optimizer(self, settings: Message) -> "optimizers.FileOptimizer | KerasOptimizer":
        runner = self._runner
        if runner.keras is not None:
            return runner.keras.optimizer(self._parameters.slots, runner.notes)
        place = runner.device if self.resident else torch.device("cpu")
        frozen = FrozenState(runner.model) if settings["mode"] == "check" else None
        optimizer = optimizers.FileOptimizer(runner.program, runner.model, self._parameters, settings, place, self.resident)
        if runner.has_findings:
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
        if rates := optimizer.fixed_rates(runner.model, settings["lr"]):
            runner.notes.append(f"optimizer() ignores its argument lr and uses {rates}, so --lr has no effect; pass lr to the optimizer")
        return optimizer

    def describe(self, trial: bool) -> Message:
        runner = self._runner
        named = runner.model.named_parameters()
        frozen = {name: parameter for name, parameter in named if not parameter.requires_grad and name not in self._findings.updated}
        own = self._file_optimizer
        scheduler = None if own is None else own.scheduler
        description = {
            "parameters": describe_layout(self._parameters.slots),
            "statistics": describe_layout(self._buffers.slots + self._usage_slots),
            "tracksUsage": runner.has_findings,
            "findings": self._findings.encode(),
            "updated": self._findings.updated,
            "sumsLoss": self._findings.is_sum,
            "hasMetrics": self._metrics is not None,
            "scheduler": None if scheduler is None else {"name": scheduler.name, "interval": scheduler.interval},
            "summary": runner.summary,
            "buckets": self._buckets.starts,
            "frozen": list(frozen),
            **(runner.whole_signature or {"frozenSum": encode_number(sum(map(absolute_sum, frozen.values())))}),
            "optimizerSize": own and own.size,
            "optimizerTensors": own and own.describe_state(),
            "optimizerName": own and own.name,
            "optimizerRate": own and own.rate(0, 0),
            "resident": self.resident,
            "isOnGpu": runner.device.type == "cuda",
            "initial": self._initial.fileno(),
            "notes": runner.notes,
        }
        if trial:
            description["frozenValues"] = fingerprints(frozen, runner.model.get_parameter)
        if runner.data is not None:
            description["data"] = (
                runner.describe_data(self._parameters.total <= MAX_BACKWARD_PARAMETERS) if trial else runner.data.summary()
            )
        return description

    def start(self, request: Start) -> Message:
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
        self._statistics_before = torch.zeros(self._buffers.total, device=device)
        self._sum.bind(self._own["gradients"])
        self._hook_gradients()
        return {}

    def _hook_gradients(self) -> None:
        self._backward_pass = BackwardPass(self._sum, self._buckets, self._transfers.note_writer)

    def step(self, request: Step) -> Message:
        """Computes one micro-batch, and after the last one delivers the step's sum."""
        runner, started = self._runner, time.perf_counter()
        self._begin_micro_batch(request)
        batch = runner.batch(request.batch)
        self._count_batch(batch.args, batch.kwargs, batch.target)
        if self._sync_batch_norm is not None:
            self._sync_batch_norm.allreduce = self._channel.allreduce if request.allreduce else None
            self._sync_batch_norm.loss_scale = request.loss_scale or 1
        with self._allowing_one_sample() if batch.count == 1 and not request.allreduce else contextlib.nullcontext():
            result = runner.compute(batch, request.batch, training=True)
        self._buffers.check_bound()
        if self._frozen is not None:
            self._frozen.check_quickly()
        with self._transfers.overlapping():
            self._backward(result, batch.count, request)
        self._parameters.check_bound()
        return self._outcome(result, started) | self._overflow(request)

    def _begin_micro_batch(self, request: Step) -> None:
        self._upload(request.stale if self.resident else ["parameters"] * request.is_first)
        self._parameters.bind(self._own["parameters"])
        if request.is_first:
            self._sum.begin()
            self._buffers.load(self._own["parameters"][self._sum.buffer_range])
            self._buffers.read(self._statistics_before)

    def _keeps_gradients(self, request: Step) -> bool:
        return bool(self.resident and request.keep_gradients)

    def _overflow(self, request: Step) -> Message:
        """Tells the trainer whether gradients that it cannot see have overflowed."""
        if not (request.is_last and self._keeps_gradients(request)) or request.loss_scale is None:
            return {}
        # The finite values of a step are far too small for their sum to overflow. A group's sum in progress leaves no overflow finite.
        return {"overflow": not self._own["gradients"][:-TAIL].sum().isfinite().item()}

    def _backward(self, result: Result, count: int, request: Step) -> None:
        """After the last micro-batch, it announces each bucket once that is on the host. The step's totals precede the first."""
        step_sum, gradients, host = self._sum, self._own["gradients"], self._host["gradients"]
        downloads = self._on_device and not self._keeps_gradients(request)
        weight = step_sum.totals.weight + result.denominator
        end = step_sum.floats

        def add_up(values: list[float]) -> None:
            loss_sum, *correct = values
            step_sum.totals.add(loss_sum, result.denominator, sum(correct), count)
            if request.is_last:
                step_sum.totals.write(host)

        def announce(start: int) -> None:
            if start > 0:
                self._channel.notify("ready", start)

        def deliver(start: int) -> None:
            nonlocal end
            if end == step_sum.floats:
                step_sum.write_usage(weight, all_used=self._backward_pass.is_overlapping)
            if downloads:
                self._transfers.download(host[start:end], gradients[start:end], partial(announce, start))
            elif not self._on_device:
                announce(start)
            elif self._group.is_open and start > 0:
                self._transfers.after_kernels(partial(announce, start))
            end = start

        if downloads:
            self._transfers.pin(host)
        self._transfers.read([result.loss_sum] if result.correct is None else [result.loss_sum, result.correct], add_up)
        if request.is_last and self._buffers.total > 0:
            self._buffers.read(gradients[step_sum.buffer_range]).sub_(self._statistics_before).mul_(weight)
        self._backward_pass.run(result.loss_sum, request.loss_scale or 1, deliver if request.is_last else None)

    def evaluate(self, request: Evaluate) -> Message:
        batch = self._runner.batch(request.batch)
        started = time.perf_counter()
        self._count_batch(batch.args, batch.kwargs, batch.target)
        with self._holding(request.parameters), self._runner.evaluating():
            result = self._runner.compute(batch, request.batch, training=False)
        if self._metrics is not None and request.collect is not None:
            if request.collect == "first":
                self._metrics.clear()
            self._metrics.add(result.scores, batch.target)
        return self._outcome(result, started)

    def metrics(self, _request: Metrics) -> Message:
        assert self._metrics is not None
        return self._metrics.finish()

    def export(self, request: Export) -> Message:
        folder = os.path.dirname(request.path)
        with self._holding(request.parameters):
            save_weights(self._runner.model, request.path, request.metadata | self._findings.as_metadata())
            # A node of release 0.2.0 would refuse all files of a job that has this folder.
            files = self._runner.pretrained().save(folder, request.metadata) if self._runner.has_findings else []
            if self._runner.keras is not None:
                files += self._runner.keras.save(folder)
        return {"files": files}

    def release(self, _request: Release) -> Message:
        self._evaluated = None
        self._parameters.bind(self._own["parameters"])
        forget_arenas()
        return {}

    def update(self, request: Update) -> Message:
        """Takes an optimizer step on the device."""
        self._upload([*request.stale, "gradients"] if request.gradients == "host" else request.stale)
        weights, gradients, total = self._own["parameters"], self._own["gradients"], self._parameters.total
        unused, missed = gradients[self._sum.usage_range] <= 0, weights[self._sum.usage_range]
        usage = None
        if unused.any() or missed.any():
            usage = [{"unused": a, "missed": round(b)} for a, b in zip(unused.tolist(), missed.tolist(), strict=True)]
        scale = 1 if self._findings.is_sum else 1 / request.denominator
        update = optimizers.Update(request.rate, scale, **request.progress, usage=usage, norm=request.gradient_norm)
        self._optimizer.apply(weights[:total], gradients[:total], self._own["optimizer"], update)
        missed += unused
        weights[self._sum.buffer_range] += gradients[self._sum.buffer_range] / request.denominator
        return {"copied": self._copied}

    def group(self, request: Group) -> Message:
        """Sums gradients with the other trainers of this node."""
        return self._group.handle(request) | {"copied": self._copied}

    def _summed_arrays(self) -> tuple[torch.Tensor, torch.Tensor]:
        return self._own["gradients"][:-TAIL], self._host["gradients"][:-TAIL]

    def digest(self, request: Digest) -> Message:
        self._upload(request.stale)
        return {"digest": digest_of([self._own["parameters"], self._own["optimizer"]]), "copied": self._copied}

    def download(self, request: Download) -> Message:
        self._upload(request.stale)
        self._transfers.copy(self._host[request.arena], self._own[request.arena], "fromDevice")
        return {"copied": self._copied}

    def apply(self, request: Apply) -> Message:
        """Takes a step of the file's optimizer on the host. It runs in another thread, and may overlap a step of a volatile job."""
        weights, gradients, state = map(shared_tensor, (request.parameters, request.gradients, request.state))
        update = optimizers.Update(request.rate, request.scale, **request.progress, usage=request.usage, norm=request.gradient_norm)
        self._optimizer.apply(weights, gradients, state, update)
        return {}

    def rate(self, request: Rate) -> Message:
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
        training = self._buffers.read(torch.empty_like(self._statistics_before))
        self._parameters.bind(self._evaluated)
        self._buffers.load(self._evaluated[self._sum.buffer_range])
        try:
            yield
            self._parameters.check_bound()
            self._buffers.check_bound()
        finally:
            self._buffers.load(training)

    @contextlib.contextmanager
    def _allowing_one_sample(self) -> Iterator[None]:
        """The end of an epoch can leave a trainer with one sample, for which batch normalization raises an error. No sample is dropped."""

        def use_running_statistics(layer: BatchNorm, inputs: tuple[torch.Tensor, ...]) -> None:
            if layer.training and inputs and inputs[0].numel() == inputs[0].shape[1]:
                layer.training = False
                undo.callback(setattr, layer, "training", True)
                self._single_samples += not used
                used.append(layer)

        used: list[BatchNorm] = []
        with contextlib.ExitStack() as undo:
            for layer in self._runner.model.modules():
                if isinstance(layer, BatchNorm):
                    undo.callback(layer.register_forward_pre_hook(use_running_statistics).remove)
            yield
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

    def _count_batch(self, *parts: Any) -> None:
        if self._on_device:
            self._copied["toDevice"] += sum(tensor.numel() * tensor.element_size() for tensor in tensors_in(parts))

    def _outcome(self, result: Result, started: float) -> Message:
        return {
            "lossSum": encode_number(result.loss_sum.item()),
            "denominator": result.denominator,
            "labelCount": result.count,
            "correct": None if result.correct is None else int(result.correct),
            "computeMs": 1000 * (time.perf_counter() - started),
            "copied": self._copied,
        }
