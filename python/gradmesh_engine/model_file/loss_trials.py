"""Computes a few samples of a model's file whole and in two parts for the check of its loss, and adds the verdict to the job's findings."""

from collections.abc import Callable

from torch import nn

from ..compat.torch import Dropout
from ..data.batches import Batch
from ..data.weighting import is_index
from ..model.modes import restoring_modes
from ..node.program import generator_states
from ..step.loss_check import LossCheck, Obstacle, Verdict
from ..step.rounding import TENSOR_BITS, precision_of, rounding_differently
from .objective import Result
from .runner import Runner

_STATE_DENOMINATOR = "define loss_denominator(output, target) in the file, or set loss_denominator = 1 if the loss is a sum"


def check_loss(runner: Runner, compute: Callable[[Batch], Result], batches: list[Batch], runs_backward: bool, is_custom: bool) -> None:
    """`batches` are the whole and its parts. `compute` must start from the same state of the module every time."""
    model = runner.model
    trained = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
    search = is_custom and not runner.objective.knows_denominator

    def run_trial(check: LossCheck, batch: Batch) -> bool:
        """Returns whether the module or the loss has drawn random numbers."""
        with check.trial(batch.target if is_index(batch.target) else None, batch.count) as trial:
            generators = generator_states()
            result = compute(batch)
            loss = result.loss_sum / (result.denominator or 1)
            if loss.requires_grad:
                loss.backward()
        model.zero_grad()
        trial.loss = loss.item()
        trial.weight = result.denominator
        return generator_states() != generators

    model.zero_grad()
    whole, *parts = batches
    with restoring_modes(model):
        # Some losses have terms only in training mode, so the layers other than dropout stay in it if that is deterministic.
        for kind in (Dropout, nn.Module):
            # Unlike eval(), this does not make a layer merge its adapter into its weights.
            for layer in model.modules():
                layer.training &= not isinstance(layer, kind)
            check = LossCheck(list(trained.values()), runs_backward, runner.program.seed, model, list(trained))
            is_random = run_trial(check, whole)
            if not is_random:
                break
        for part in parts:
            run_trial(check, part)
        if not is_random and check.decide(search).mismatch is not None and check.has_small_difference:
            is_on_gpu = any(parameter.is_cuda for parameter in trained.values())
            with rounding_differently(model, min(precision_of(check, is_on_gpu), TENSOR_BITS)):
                run_trial(check, whole)
            check.take_rounding([])
        if not is_random and check.decide(search).mismatch is not None:
            # The module may have state outside its tensors, or a generator of its own.
            run_trial(check, whole)

    whole_loss, *part_losses = (trial.loss for trial in check.trials)
    if not is_random:
        record_verdict(runner, check.decide(search), is_custom)
    elif search and abs(sum(part_losses) - whole_loss) < 0.1 * abs(whole_loss):
        runner.differences.append("the loss seems to be a sum, but is trained as a mean; if it is a sum, set loss_denominator = 1")
    else:
        record_verdict(runner, Verdict(obstacle=Obstacle.RANDOM_LOSS), is_custom)


def record_verdict(runner: Runner, verdict: Verdict, is_custom: bool) -> None:
    findings = runner.objective.findings
    findings.is_sum |= verdict.weighting.is_sum
    findings.denominator = verdict.weighting.denominator or findings.denominator
    if verdict.obstacle is not None:
        if is_custom:
            reason = verdict.obstacle.value if verdict.obstacle is Obstacle.NO_SIGNAL else "it is random"
            runner.summary.append(f"loss: {reason}, so it was not checked whether it depends on how batches are divided")
    elif verdict.mismatch is not None:
        advice = f"if the loss divides by something else than the job assumes, {_STATE_DENOMINATOR}; " if is_custom else ""
        if_split = "" if runner.initial is None else ", or one replica of --pipeline with pipeline_micro_batches = 1 in the file"
        runner.differences.append(
            f"the result depends on how batches are divided among trainers and micro-batches: {verdict.mismatch}; {advice}"
            f"if the samples of a batch interact, only one trainer without --accumulate gives the result of a plain loop{if_split}"
        )
    elif findings.is_sum:
        runner.summary.append("loss: a sum over the batch")
    elif findings.denominator is not None:
        runner.summary.append(f"loss: a mean over {findings.denominator}")
