"""Tries a module on a few samples when its job is submitted. It fills in the job's findings, and warns of what would train wrongly."""

import contextlib
import math
from collections.abc import Collection

import torch
from torch import nn

from ..compat.torch import without_compiling
from ..data.batches import Batch, has_sample_rows
from ..data.labels import has_next_tokens, input_with_labels, is_causal
from ..data.weighting import CrossEntropyCalls
from ..errors import UsageError, describe_error, examples
from ..model.buffers import Buffers
from ..model.frozen import FrozenState
from ..model.state_dict import extra_state, loading_problem
from ..node.program import matching_parameters
from ..node.settings import JobPlan
from ..step.loss_check import FEW_SAMPLES, SAMPLES, Obstacle, Verdict, is_small
from .arguments import describe_arguments
from .integer_casts import IntegerCasts
from .loss_trials import check_loss, record_verdict
from .objective import Result
from .runner import Runner

# The backward pass of a larger module is not tried, because the submitting node may have little memory.
MAX_BACKWARD_PARAMETERS = 2**27


class Inspection:
    """It changes the values of the module's tensors, so the module must not be trained afterwards."""

    def __init__(self, runner: Runner, buffers: Buffers, plan: JobPlan, streamed: Collection[str] = ()) -> None:
        """`plan` has the job's `epochs`, its limit of `steps` and its `stepSamples`. With --data, it also has a `batch` and the `count`.

        `streamed` names the parameters that are not in memory and can only be read. The checks that would write to them are left out.
        """
        self._streamed = set(streamed)
        self._runner, self._model, self._buffers, self._plan = runner, runner.model, buffers, plan
        self._objective, self._findings = runner.objective, runner.objective.findings
        trained = sum(parameter.numel() for parameter in runner.model.parameters() if parameter.requires_grad)
        self._backward = not streamed and trained <= MAX_BACKWARD_PARAMETERS
        count = plan["count"] if runner.data is None else runner.data.count
        available = plan["batch"]["count"] if runner.data is None else count
        size = min(available, SAMPLES if is_small(runner.model) else FEW_SAMPLES)
        # The first samples of a dataset often have the same class.
        self._ids = [i * count // size for i in range(size)]
        steps_per_epoch = math.ceil(count / plan["stepSamples"])
        steps = plan["epochs"] * steps_per_epoch
        self._findings.steps = min(plan.get("steps", steps), steps)
        self._findings.epochs = math.ceil(self._findings.steps / steps_per_epoch)

    def run(self) -> None:
        runner, model = self._runner, self._model
        if not self._streamed and (problem := loading_problem(model)):
            runner.notes.append(f"the module cannot load its own state_dict, so the trained model will not load either: {problem}")
        frozen, extra = FrozenState(model, self._streamed), extra_state(model)
        _perturb([parameter for name, parameter in model.named_parameters() if name not in self._streamed])
        with without_compiling():
            try:
                self._try_batches(frozen)
            except Exception as error:
                # With --data, a trial with the job's real batch sizes follows, and some modules accept no others.
                if runner.data is not None or isinstance(error, UsageError):
                    raise
                self._note_failure("its labels, its loss and its frozen parameters", error)
        frozen.check_keys()
        patterns = runner.program.patterns("updated_parameters")
        listed = {id(p) for p in matching_parameters(model, patterns, "for updated_parameters")}
        updated = {*frozen.written(), *frozen.changed()}
        named = model.named_parameters()
        self._findings.updated = [name for name, p in named if not p.requires_grad and (name in updated or id(p) in listed)]
        if names := [name for name, value in extra_state(model).items() if not torch.equal(value, extra.get(name, value))]:
            problem = f"{examples(names)} changes, but extra state is not shared and a restart resets it"
            runner.differences.append(f"{problem}; keep it in a buffer")
        pretrained = runner.pretrained()
        own = f"to add a tokenizer, assign it to 'tokenizer' in {runner.program.file}"
        runner.summary += pretrained.summary(own if runner.data is not None else "it gets the tokenizer of --tokenizer if there is one")
        runner.notes += pretrained.warnings()

    def _try_batches(self, frozen: FrozenState) -> None:
        runner = self._runner
        whole = self._read(self._ids)
        if runner.data is not None:
            self._findings.arguments = describe_arguments(whole)
        with runner.evaluating():
            self._find_label_handling(whole)
        casts = IntegerCasts(whole, self._plan["scaled"]) if self._plan.get("scaled") else contextlib.nullcontext()
        with casts, CrossEntropyCalls() as calls, torch.set_grad_enabled(self._backward):
            result = self._objective(whole.part(0, whole.count), training=True)
        if result.loss_sum.requires_grad:
            result.loss_sum.backward()
        self._buffers.check_bound()
        is_mean = result.is_custom and not result.is_per_sample
        if is_mean and not self._objective.knows_denominator:
            self._findings.denominator = calls.denominator(whole.target)
        # Some layers merge adapters into their frozen weights when their mode changes.
        with runner.evaluating():
            pass
        if whole.count >= 3:
            self._check_division(whole, [*frozen.written(), *frozen.changed()], result.is_custom)
        if result.is_custom:
            self._check_shift(whole)
        if runner.data is not None and runner.data.collates_randomly("test"):
            runner.notes.append(
                "collate() is random, so the test score is measured on altered samples; if it augments them, as mixup does, "
                "define test_collate(samples) for the test split"
            )

    def _read(self, ids: list[int]) -> Batch:
        if self._runner.data is None:
            return self._runner.batch(self._plan["batch"]).part(0, len(ids))
        return self._runner.batch({"split": "train", "ids": ids})

    def _find_label_handling(self, batch: Batch) -> None:
        objective, findings = self._objective, self._findings
        # A module that shifted such labels again would predict the token after the next one.
        if objective.may_take_labels(batch) and not (objective.is_default and has_next_tokens(batch)):
            findings.passes_labels = objective.returns_loss(batch.part(0, batch.count))
        tokens = input_with_labels(batch)
        if tokens is None or not objective.uses_cross_entropy(batch):
            return
        findings.shifts_labels = is_causal(batch, tokens, objective.scores)
        if findings.shifts_labels:
            self._runner.summary.append("labels: they equal the inputs of a causal model, so each position is trained on the next one")
        else:
            self._warn_of_copying()

    def _check_shift(self, batch: Batch) -> None:
        """Compares the labels with the shift that the file's or the module's own loss was found to apply."""
        shift, tokens = self._objective.shift, input_with_labels(batch)
        # The model can later be tested with the built-in loss.
        self._findings.shifts_labels = shift == 1 and tokens is not None
        if shift == 1 and has_next_tokens(batch):
            self._runner.notes.append(
                "the labels are the next tokens, and the loss shifts them once more; make them equal the inputs, or pass --loss softmax-ce"
            )
        if shift != 0 or tokens is None:
            return
        with self._runner.evaluating():
            if is_causal(batch, tokens, self._objective.scores):
                raise UsageError(
                    "the labels equal the inputs and the loss does not shift them, so this causal model would only learn to copy its "
                    "input; shift them by one token in the loss, or pass --loss softmax-ce"
                )
        self._warn_of_copying()

    def _warn_of_copying(self) -> None:
        self._runner.notes.append(
            "the labels equal the inputs and are not shifted, so the model learns to reproduce its input; "
            "to predict the next token, shift the labels in the data"
        )

    def _check_division(self, whole: Batch, updated: list[str], is_custom: bool) -> None:
        data, edge = self._runner.data, (whole.count - 1) // 2
        # Padding can depend on the batch, so the parts are collated by themselves where that gives the same samples.
        if data is not None and not data.collates_randomly("train"):
            parts = [self._read(self._ids[:edge]), self._read(self._ids[edge:])]
        elif has_sample_rows([whole.args, whole.kwargs, whole.target], whole.count):
            parts = [whole.part(0, edge), whole.part(edge, whole.count)]
        else:
            return record_verdict(self._runner, Verdict(obstacle=Obstacle.RANDOM_LOADER), is_custom)
        statistics = self._buffers.read(torch.empty(self._buffers.total))
        values = {name: p.detach().clone() for name, p in self._model.named_parameters() if name in updated}

        def compute(batch: Batch) -> Result:
            self._buffers.check_bound()
            self._buffers.load(statistics)
            for name, value in values.items():
                self._model.get_parameter(name).data.copy_(value)
            return self._objective(batch.part(0, batch.count), training=True)

        try:
            check_loss(self._runner, compute, [whole, *parts], self._backward, is_custom)
        except Exception as error:
            self._note_failure("whether its gradient depends on how batches are divided", error)
        self._buffers.check_bound()

    def _note_failure(self, what: str, error: Exception) -> None:
        cause = describe_error(error, self._runner.program.folder)["message"]
        self._runner.notes.append(f"the module failed on a small batch, so the job could not check {what}: {cause}")


def _perturb(parameters: list[nn.Parameter]) -> None:
    """Moves the trained parameters as training would. Until then, a moving average does not change, and a layer of zeros hides others."""
    with torch.no_grad():
        for parameter in parameters:
            if parameter.requires_grad and parameter.numel() > 0:
                parameter.add_(torch.randn_like(parameter), alpha=0.01 * max(0.01, float(parameter.square().mean().sqrt())))
