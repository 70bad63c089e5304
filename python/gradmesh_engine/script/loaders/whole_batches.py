"""A script's accumulated batches stay whole while there are enough for all trainers, or if a cut may change its result."""

from torch import nn

from ...compat.torch import BatchNorm
from ...differences import report_difference
from ...node.settings import Settings
from ...step.loss_check import Verdict
from ...wording import worded
from .samples import StepLayout

# Its multiples spread evenly between 0 and 1.
_GOLDEN_RATIO = 0.618034
# The statistics of fewer samples are too noisy for batch normalization.
MIN_NORMALIZED = 8
_BATCH_NORM = "batch normalization would see only a part of each batch"
_USE_RANKS = "pass --ranks N to train as N processes would, with N times the global batch"
_IN_OWN_LOOP = (
    "use job.all_gather() if the samples of a batch interact, as with in-batch negatives or mixup; if the loss is a mean over something "
    "else than samples, set step.weight to what it divides by"
)
WHOLE_STEPS_WARNING = (
    "each accumulated batch moves the running statistics of batch normalization, so one trainer computes a whole step, and the "
    "trainers take turns; to use all at once, pass --local-batch-norm, which averages those statistics"
)


def keeps_batches_whole(layout: StepLayout, replicas: int | None) -> bool:
    return replicas is not None and 1 < replicas <= layout.accumulation


def may_take_turns(layout: StepLayout, settings: Settings) -> bool:
    """Whether batches can also stay whole on more trainers than that, of which some are then idle in each step."""
    return _promises_stock_result(settings) and settings.split is None and not layout.syncs_batch_norm


def needs_pairs(layout: StepLayout, settings: Settings, model: nn.Module) -> bool:
    """Whether batch normalization could be left with one trainer's single sample of a short batch."""
    is_divided_freely = not (settings.volatile or settings.is_split or settings.worker == "node")
    sees_parts = not layout.syncs_batch_norm and (settings.local_batch_norm or not _promises_stock_result(settings))
    return is_divided_freely and sees_parts and any(isinstance(layer, BatchNorm) for layer in model.modules())


def needs_whole_steps(layout: StepLayout, settings: Settings, model: nn.Module) -> bool:
    """Whether each accumulated batch moves the running statistics that the previous one has left, so that one trainer needs them all."""
    if layout.accumulation == 1 or layout.ranks is not None or settings.local_batch_norm or not _promises_stock_result(settings):
        return False
    return any(isinstance(layer, BatchNorm) and layer.track_running_stats for layer in model.modules())


def nearest_batches(own: range, batches: list[range], pieces: int, turn: int = 0) -> list[range]:
    """Returns the batches whose middle is among a trainer's samples. They are cut only if its memory needs more `pieces`.

    Each `turn` has another sample in place of the middle one, because a hook at the end of an epoch may fail if it has had no batch.
    """
    place = (0.5 + turn * _GOLDEN_RATIO) % 1
    whole = [batch for batch in batches if batch[int(place * len(batch))] in own]
    parts = -(-pieces // max(1, len(whole)))
    return [batch[len(batch) * part // parts : len(batch) * (part + 1) // parts] for batch in whole for part in range(parts)]


def describe_adaptation(layout: StepLayout, batch_size: int) -> list[str]:
    """Returns a line for the job's log."""
    if layout.adapted is None:
        return []
    processes = "one process" if layout.ranks in (None, 1) else f"{layout.ranks} processes"
    line = f"adapted: {layout.adapted}; the global batch has {batch_size} samples, as in {processes}"
    if layout.ranks is None and layout.accumulation > 1:
        line += f"; its {layout.accumulation} batches stay whole on up to {layout.accumulation} trainers"
    return [line]


def harm_of_cut(verdict: Verdict, has_batch_norm: bool) -> str | None:
    """Returns why cut batches do not give the stock result, if the check of the loss has shown that."""
    return _BATCH_NORM if has_batch_norm else verdict.mismatch


def check_cut(layout: StepLayout, settings: Settings, harm: str | None) -> None:
    """Reports a harmful cut that the job cannot avoid."""
    if harm is not None and _promises_stock_result(settings):
        report_difference(
            f"the trainers would have to cut the script's batches, which changes its result: {harm}; {_USE_RANKS}, or "
            f"--trainers {layout.accumulation} to keep that batch; either way, a batch must fit in a device's memory"
            + worded(f"; or {_IN_OWN_LOOP}", "")
        )


def turns_warning(
    layout: StepLayout, harm: str | None, doubt: str | None, trainers: int, *, fits: bool, batch_size: int, is_own_loop: bool
) -> str:
    """`fits` says whether the parts of a batch add up once batch normalization is left aside. `batch_size` is that of a step."""
    remedy = f"{_USE_RANKS} (here --ranks {trainers})"
    if harm == _BATCH_NORM and fits and batch_size // trainers < MIN_NORMALIZED:
        remedy += (
            f"; --local-batch-norm would normalize only {max(1, batch_size // trainers)} samples at once, which can lower the accuracy"
        )
    elif harm == _BATCH_NORM and fits:
        remedy = (
            f"pass --local-batch-norm, which computes a step up to {round(trainers / layout.accumulation, 1):g} times as fast and keeps "
            f"the global batch, but normalizes each trainer's part by itself, as DDP does; or {remedy}"
        )
    elif harm not in (None, _BATCH_NORM) and is_own_loop:
        remedy += f"; or {_IN_OWN_LOOP}"
    cause = f"changes the result: {harm}" if harm else f"may change the loss, which could not be checked because {doubt}"
    return (
        f"the script's batches stay whole, so only {layout.accumulation} of the trainers can work in each step; cutting them {cause}; "
        f"to use all trainers, {remedy}"
    )


def _promises_stock_result(settings: Settings) -> bool:
    """Local and asynchronous steps never give that result. Under plain Python, which has no source, there is nothing to divide."""
    return settings.source != "" and not (settings.volatile or settings.has_local_steps)
