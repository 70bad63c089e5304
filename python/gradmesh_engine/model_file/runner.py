"""Runs a module on batches. Training and inference both build on this."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from ..data.batches import Batch, Signature, shared_batch, tensors_in
from ..errors import IneligibleNodeError, UsageError, examples
from ..model.architecture import ArchitectureProgram
from ..model.blocks import recompute_activations
from ..model.modes import restoring_modes
from ..model.pretrained import PROCESSOR_NAMES, Pretrained
from ..model.state_dict import check_storable, load_weights, read_metadata
from ..node.channel import bytes_of
from ..node.program import Program, matching_parameters, seed_generators
from ..node.protocol import BatchSpec, ModuleArgument, Predict, encode_number
from ..node.replies import OwnDataInfo, PredictReply, TensorSpec
from ..node.settings import Settings
from ..parts.building import InitialValues, build_on_meta
from .arguments import batch_of_arguments, describe_arguments
from .findings import Findings, decode_findings, findings_in
from .objective import LossSettings, Objective, Result, classes_last, scores_of
from .own_data import OwnData

if TYPE_CHECKING:
    from ..keras_models.program import KerasProgram

_PRECISIONS = {"fp16": torch.float16, "bf16": torch.bfloat16}


class Runner:
    def __init__(self, settings: Settings) -> None:
        torch.set_num_threads(settings.threads)
        if settings.deterministic:
            torch.use_deterministic_algorithms(True)
        self.keras: KerasProgram | None = None
        if settings.is_keras:
            from ..keras_models import program as keras_program

            self.keras = keras_program.KerasProgram(settings)
        if settings.architecture is not None:
            self.program: Program = ArchitectureProgram(settings)
        else:
            self.program = self.keras or Program(settings.source, settings.file, settings.seed)
        program = self.program
        findings = Findings() if settings.mode == "check" else decode_findings(settings.findings)
        self.device = torch.device(settings.device or "cpu")
        self.data: OwnData | None = None
        if settings.own_data:
            device = None if settings.mode == "check" else self.device
            self.data = OwnData(program, settings.ignore_label, settings.mode != "infer", device)
        if self.device.type == "cuda" and not torch.cuda.is_available():
            raise IneligibleNodeError(
                f"PyTorch {torch.__version__} cannot use this node's GPU; install a build with CUDA, or join with --cpus"
            )
        build = partial(program.build, settings.builder)
        # A module that is split has its parameters on the meta device, and `initial` reads their values.
        self.initial: InitialValues | None
        self.model, self.initial = build_on_meta(build) if settings.is_split else (build(), None)
        model = self.model
        check_storable(model)
        weights = settings.weights
        load = load_weights if self.initial is None else self.initial.load
        # Why several trainers would not give the result of a plain loop.
        self.differences: list[str] = []
        self.notes = [] if weights is None else load(model, weights["path"], weights["label"], weights["strict"], weights.get("prefix", ""))
        # Sentences on how the module is trained, which are no warnings.
        self.summary: list[str] = [] if self.keras is None else self.keras.summary()
        if settings.mode == "infer" and weights is not None:
            findings = findings_in(read_metadata(weights["path"]))
        for parameter in matching_parameters(model, settings.freeze, "to freeze"):
            parameter.requires_grad_(False)
        self.whole_signature = None if self.initial is None else self.initial.signature()
        if settings.recompute:
            self.summary.append(recompute_activations(model))
        self._signature = Signature(model)
        by_position, by_name = self._signature.match(settings.inputs)
        if unused := [name for name in settings.inputs if name not in by_position + by_name]:
            self.notes.append(f"the module has no argument for {', '.join(unused)} of the data, which is not used")
        loss = program.function("loss", "def loss(output, target), which returns the mean loss of a batch")
        if isinstance(loss, nn.Module):
            loss.to(self.device)
        loss_settings = LossSettings(settings.loss, settings.label_smoothing, loss, program.value("loss_denominator"))
        make_objective = Objective if self.keras is None else self.keras.objective
        self.objective = make_objective(model, self._signature, loss_settings, findings or Findings())
        self._tokens = settings.may_be_tokens and any(isinstance(module, nn.Embedding) for module in model.modules())
        self._precision = _PRECISIONS.get(settings.precision)

    def batch(self, request: BatchSpec) -> Batch:
        if "arguments" in request:
            return batch_of_arguments(request, self.device)
        if self.data is not None:
            return self.data.batch(request, self._signature, self.device)
        return shared_batch(request, self._signature, self.device, self._tokens)

    def own_arguments(self) -> list[ModuleArgument]:
        """Describes how the module was called on the file's dataset. For a model of release 0.2.0, this has to read that dataset."""
        if isinstance(self.program, ArchitectureProgram):
            return self.program.arguments(self.model)
        if (arguments := self.objective.findings.arguments) is not None:
            return arguments
        data = OwnData(self.program, None, use_sampler=False)
        return describe_arguments(data.batch({"split": "train", "ids": [0] * 3}, self._signature, self.device))

    def pretrained(self) -> Pretrained:
        trained = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        return Pretrained(self.model, trained, [self.program.value(name) for name in PROCESSOR_NAMES])

    def compute(self, batch: Batch, request: BatchSpec, training: bool) -> Result:
        # Dropout depends only on the seed and the batch, so a resumed run repeats it.
        seed_generators(self.program.seed, request.get("epoch"), request["ids"], cuda=self.device.type == "cuda")
        with torch.autocast(self.device.type, self._precision) if self._precision else contextlib.nullcontext():
            result = self.objective(batch, training)
        result.labels = batch.target
        return result

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        with restoring_modes(self.model):
            self.model.eval()
            try:
                with torch.no_grad():
                    yield
            finally:
                self.model.train()

    def describe_data(self, training: bool) -> OwnDataInfo:
        """Tries the first samples of the file's datasets, and returns what the trainer needs to know about them."""
        assert self.data is not None
        summary = self.data.summary()
        if summary["testCount"] > 0:
            request: BatchSpec = {"split": "test", "ids": list(range(min(2, summary["testCount"])))}
            with self.evaluating():
                self.compute(self.batch(request), request, training=False)
        request = {"split": "train", "ids": list(range(min(4, summary["count"])))}
        batch = self.batch(request)
        with contextlib.nullcontext() if training else self.evaluating():
            result = self.compute(batch, request, training)
        inputs = {f"input{i}": x for i, x in enumerate(tensors_in(batch.args))} | batch.kwargs
        labels = result.target if isinstance(result.target, torch.Tensor) else None
        scores = torch.empty(1, 1) if result.scores is None else result.scores
        return summary | {
            "inputs": [_describe_tensor(name, x) for name, x in inputs.items() if isinstance(x, torch.Tensor)],
            "labels": None if labels is None else _describe_tensor("labels", labels),
            "classes": max(1, scores.shape[-1] if scores.ndim == 3 else scores.shape[1] if scores.ndim > 1 else 1),
        }

    def predict(self, request: Predict) -> tuple[PredictReply, bytes]:
        """Returns the scores or the outputs of `layers`. Labels that the caller does not have follow as a tensor without a name."""
        batch = self.batch(request.batch)
        outputs: dict[str, Any] = {}
        reply = PredictReply(tensors=[])
        names = ["scores"] if request.layers is None else request.layers
        target = batch.on_host.target
        with self.evaluating(), contextlib.ExitStack() as hooks:
            for name in request.layers or []:
                hooks.callback(self._capture(name, outputs).remove)
            if request.measure:
                result = self.compute(batch, request.batch, training=False)
                outputs["scores"], target = result.scores, result.target
                if result.is_custom:
                    reply["loss"] = {"sum": encode_number(result.loss_sum.item()), "denominator": result.denominator}
            else:
                scores = scores_of(self.model(*batch.args, **batch.kwargs))
                if request.layers is None:
                    outputs["scores"] = None if scores is None else classes_last(scores, request.positions)
        for name in names:
            if outputs.get(name) is None:
                raise UsageError(f"the module computed no tensor with a row per sample for '{name}'")
        tensors = [(name, outputs[name].float()) for name in names]
        if (self.data is not None or target is not batch.on_host.target) and isinstance(target, torch.Tensor):
            tensors.append(("", target.float() if target.is_floating_point() else target.int()))
        reply["tensors"] = [_describe_tensor(name, tensor) | {"shape": list(tensor.shape)} for name, tensor in tensors]
        return reply, b"".join(bytes_of(tensor) for _, tensor in tensors)

    def _capture(self, name: str, outputs: dict[str, Any]) -> Any:
        layers = {key: module for key, module in self.model.named_modules(remove_duplicate=False) if key}
        if name not in layers:
            raise UsageError(f"the module has no layer '{name}'; its layers, from the last one, are {examples(list(layers)[::-1], 100)}")

        def keep(_module: nn.Module, _inputs: Any, output: Any) -> None:
            # A later layer may overwrite the tensor in place.
            scores = scores_of(output)
            outputs[name] = None if scores is None else scores.clone()

        return layers[name].register_forward_hook(keep)


def _describe_tensor(name: str, tensor: torch.Tensor) -> TensorSpec:
    return {"name": name, "type": "float32" if tensor.is_floating_point() else "int32", "shape": list(tensor.shape[1:])}
