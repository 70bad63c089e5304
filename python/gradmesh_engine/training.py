"""Training steps, evaluation and export on the trainer's arenas.

On a CPU, the module's parameters are views of the `parameters` arena, and the gradients are written straight into the `gradients` arena.
If the job is `volatile`, the parameters may change during a step, so the module computes with a copy. On a device, the module always has a
copy. If the state is `resident`, that copy is the newer one and the optimizer runs on the device too.
"""

import contextlib
import os
import tempfile
import time
from collections.abc import Iterator
from typing import Any

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from . import optimizers
from .batches import tensors_in
from .channel import Channel, Message, bytes_of, forget_arenas, shared_tensor
from .errors import UsageError, examples
from .objective import Result
from .runner import Runner, encode_number
from .state_dict import save_weights
from .sync_batch_norm import SyncBatchNorm
from .tensors import Buffers, Gradients, Parameters, describe_layout, write_values

# The backward pass of a larger module is not tried on the node that submits the job, which may have little memory.
_MAX_TRIAL_PARAMETERS = 2**27


class Training:
    def __init__(self, runner: Runner, settings: Message, channel: Channel) -> None:
        self._runner = runner
        self._channel = channel
        model, device = runner.model, runner.device
        self._on_device = "device" in settings
        self._volatile = settings["volatile"]
        self._parameters = parameters = Parameters(model)
        self._gradients = Gradients(parameters, settings["buckets"])
        make = runner.program.function("optimizer", optimizers.USAGE)
        self.resident = self._on_device and not self._volatile and (make is not None or settings["deviceRule"])
        self._optimizer: optimizers.JobOptimizer | optimizers.FileOptimizer = optimizers.JobOptimizer(settings["optimizer"])
        if make is not None:
            place = device if self.resident else torch.device("cpu")
            self._optimizer = optimizers.FileOptimizer(
                make, model, parameters, settings["lr"], settings["optimizer"].get("clipNorm"), place
            )
            if unused := self._optimizer.unused:
                runner.notes.append(f"the optimizer leaves out {len(unused)} parameters, which are not trained: {examples(unused)}")
            if settings["mode"] == "check" and (rates := self._optimizer.fixed_rates(make, model)):
                runner.notes.append(
                    f"optimizer() ignores its argument lr and uses {rates}, so --lr has no effect and the metrics report "
                    f"a learning rate ({settings['lr']}) that is not used; pass lr to the optimizer"
                )
        # Module.to() would give each owner of a shared buffer its own copy.
        self._buffers = Buffers(model, device)
        model.to(device)
        self._sync_batch_norm = SyncBatchNorm(model) if settings.get("syncBatchNorm") else None
        if self._sync_batch_norm is None and any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
            runner.notes.append("the module's SyncBatchNorm layers use each trainer's own batch, unless you pass --sync-batch-norm")
        # The trainer may ask for the initial values at any time, and a file without a name holds them without taking memory.
        self._initial = tempfile.TemporaryFile(dir=os.path.dirname(settings["source"]))  # noqa: SIM115
        write_values(parameters.slots + self._buffers.slots, self._initial)
        self._initial.flush()
        self._evaluated: torch.Tensor | None = None
        self._sums = [0.0] * 4
        self._single_samples = 0
        self._copied = {"toDevice": 0, "fromDevice": 0}

    def describe(self, trial: bool) -> Message:
        runner = self._runner
        named = runner.model.named_parameters()
        frozen = {name: parameter for name, parameter in named if not parameter.requires_grad}
        own = self._optimizer if isinstance(self._optimizer, optimizers.FileOptimizer) else None
        description = {
            "parameters": describe_layout(self._parameters.slots),
            "statistics": describe_layout(self._buffers.slots),
            "buckets": self._gradients.buckets,
            "frozen": list(frozen),
            "frozenSum": encode_number(sum(parameter.float().abs().sum().item() for parameter in frozen.values())),
            "optimizerSize": own and own.size,
            "optimizerName": own and own.name,
            "resident": self.resident,
            "initial": self._initial.fileno(),
            "notes": runner.notes,
        }
        if runner.data is not None:
            backward = self._parameters.total <= _MAX_TRIAL_PARAMETERS
            description["data"] = runner.describe_data(backward) if trial else runner.data.summary()
        return description

    def start(self, request: Message) -> Message:
        self._host = {name: shared_tensor(request.get(name)) for name in ("parameters", "gradients", "optimizer")}
        device = self._runner.device
        copies = {"parameters": self._on_device or self._volatile, "gradients": self._on_device, "optimizer": self.resident}
        self._own = {name: torch.zeros_like(host, device=device) if copies[name] else host for name, host in self._host.items()}
        self._statistics = slice(self._parameters.total, self._parameters.total + self._buffers.total)
        self._statistics_before = torch.zeros(self._buffers.total, device=device)
        self._parameters.bind(self._own["parameters"])
        self._gradients.bind(self._own["gradients"])
        return {}

    def step(self, request: Message) -> Message:
        runner, gradients = self._runner, self._own["gradients"]
        first, last = request["index"] == 0, request["index"] == request["pieces"] - 1
        started = time.perf_counter()
        self._upload(request["stale"] if self.resident else ["parameters"] * first)
        batch = runner.batch(request["batch"])
        self._count_batch(batch.args, batch.kwargs, batch.target)
        self._parameters.bind(self._own["parameters"])
        if first:
            self._sums = [0.0] * 4
            self._buffers.load(self._own["parameters"][self._statistics])
            self._buffers.read(self._statistics_before)
        if self._sync_batch_norm is not None:
            self._sync_batch_norm.allreduce = self._allreduce if request["allreduce"] else None
            self._sync_batch_norm.loss_scale = request.get("lossScale", 1)
        with self._allowing_one_sample() if batch.count == 1 and not request["allreduce"] else contextlib.nullcontext():
            result = runner.compute(batch, request["batch"], training=True)
        self._buffers.check_bound()
        loss_sum = result.loss_sum.item()
        self._sums = [a + b for a, b in zip(self._sums, (loss_sum, result.denominator, result.correct or 0, batch.count), strict=True)]
        keep = self.resident and request["keepGradients"]
        end = self._statistics.stop
        if last:
            if self._buffers.total > 0:
                self._buffers.read(gradients[self._statistics]).sub_(self._statistics_before).mul_(self._sums[1])
            self._host["gradients"][end:].copy_(torch.tensor(self._sums))

        def deliver(start: int) -> None:
            nonlocal end
            if self._on_device and not keep:
                self._copy(self._host["gradients"][start:end], gradients[start:end], "fromDevice")
            end = start
            if start > 0:
                self._channel.send({"ready": start})

        self._gradients.backward(result.loss_sum, request.get("lossScale", 1), first, deliver if last else None)
        self._parameters.check_bound()
        # The finite values of a step are far too small for their sum to overflow.
        overflow = {"overflow": not gradients[:-4].sum().isfinite().item()} if last and keep and "lossScale" in request else {}
        return self._outcome(result, started) | overflow

    def evaluate(self, request: Message) -> Message:
        batch = self._runner.batch(request["batch"])
        started = time.perf_counter()
        self._count_batch(batch.args, batch.kwargs, batch.target)
        with self._holding(request), self._runner.evaluating():
            return self._outcome(self._runner.compute(batch, request["batch"], training=False), started)

    def export(self, request: Message) -> Message:
        with self._holding(request):
            save_weights(self._runner.model, request["path"], request["metadata"])
        return {}

    def release(self, _request: Message) -> Message:
        """Frees the parameters of the last evaluation."""
        self._evaluated = None
        self._parameters.bind(self._own["parameters"])
        forget_arenas()
        return {}

    def update(self, request: Message) -> Message:
        """Takes an optimizer step on the device."""
        self._upload(request["stale"] + ["gradients"] * (request["gradients"] == "host"))
        weights, gradients, total = self._own["parameters"], self._own["gradients"], self._parameters.total
        if request["rate"] != 0:
            self._optimizer.apply(weights[:total], gradients[:total], self._own["optimizer"], request["rate"], 1 / request["denominator"])
        weights[self._statistics] += gradients[self._statistics] / request["denominator"]
        return {"copied": self._copied}

    def download(self, request: Message) -> Message:
        self._upload(request["stale"])
        self._copy(self._host[request["arena"]], self._own[request["arena"]], "fromDevice")
        return {"copied": self._copied}

    def apply(self, request: Message) -> Message:
        """Takes a step of the file's optimizer on the host. It runs in another thread, and may overlap a step of a volatile job."""
        weights, gradients, state = (shared_tensor(request[name]) for name in ("parameters", "gradients", "state"))
        self._optimizer.apply(weights, gradients, state, request["rate"], request["scale"])
        return {}

    @contextlib.contextmanager
    def _holding(self, request: Message) -> Iterator[None]:
        """Gives the module other parameters and buffers. The next step binds its own parameters again."""
        if "parameters" in request:
            self._evaluated = None
            self._parameters.bind(self._own["parameters"])
            self._evaluated = shared_tensor(request["parameters"])
            if self._on_device:
                self._evaluated = self._copy(torch.empty_like(self._own["parameters"]), self._evaluated, "toDevice")
        assert self._evaluated is not None
        # The buffers may be in use between two micro-batches.
        training = self._buffers.read(torch.empty_like(self._statistics_before))
        self._parameters.bind(self._evaluated)
        self._buffers.load(self._evaluated[self._statistics])
        try:
            yield
            self._parameters.check_bound()
            self._buffers.check_bound()
        finally:
            self._buffers.load(training)

    @contextlib.contextmanager
    def _allowing_one_sample(self) -> Iterator[None]:
        """The end of an epoch can leave a trainer with one sample, for which batch normalization raises an error. No sample is dropped."""

        def use_running_statistics(layer: _BatchNorm, inputs: tuple[torch.Tensor, ...]) -> None:
            if layer.training and inputs and inputs[0].numel() == inputs[0].shape[1]:
                layer.training = False
                undo.callback(setattr, layer, "training", True)
                self._single_samples += not used
                used.append(layer)

        used: list[_BatchNorm] = []
        with contextlib.ExitStack() as undo:
            for layer in self._runner.model.modules():
                if isinstance(layer, _BatchNorm):
                    undo.callback(layer.register_forward_pre_hook(use_running_statistics).remove)
            yield
        # After the first time, a line follows each time the count doubles.
        if used and self._single_samples.bit_count() == 1:
            print(f"batch normalization used its running statistics for a batch of one sample ({self._single_samples} so far)")

    def _upload(self, arenas: list[str]) -> None:
        for name in arenas:
            if self._own[name] is not self._host[name]:
                self._copy(self._own[name], self._host[name], "toDevice")

    def _copy(self, target: torch.Tensor, source: torch.Tensor, direction: str) -> torch.Tensor:
        self._copied[direction] += 4 * source.numel()
        return target.copy_(source)

    def _count_batch(self, *parts: Any) -> None:
        if self._on_device:
            self._copied["toDevice"] += sum(tensor.numel() * tensor.element_size() for tensor in tensors_in(parts))

    def _allreduce(self, values: torch.Tensor) -> torch.Tensor:
        self._channel.send({"allreduce": True}, bytes_of(values))
        reply, payload = self._channel.receive()
        if "failed" in reply:
            raise UsageError("the allreduce has failed")  # The trainer reports the cause instead of this.
        return torch.frombuffer(bytearray(payload), dtype=torch.float64).to(values.device)

    def _outcome(self, result: Result, started: float) -> Message:
        return {
            "lossSum": encode_number(result.loss_sum.item()),
            "denominator": result.denominator,
            "labelCount": result.count,
            "correct": result.correct,
            "computeMs": 1000 * (time.perf_counter() - started),
            "copied": self._copied,
        }
