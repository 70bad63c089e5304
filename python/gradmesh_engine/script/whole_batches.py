"""An unchanged script's accumulated batches stay whole while there are enough for all trainers. It stops if a cut changes its result."""

from ..errors import UsageError
from ..node.settings import Settings
from ..step.loss_check import Verdict
from .samples import StepLayout


def keeps_batches_whole(layout: StepLayout, replicas: int | None) -> bool:
    return layout.adapted is not None and replicas is not None and 1 < replicas <= layout.accumulation


def nearest_batches(own: range, batches: list[range], pieces: int) -> list[range]:
    """Returns the batches whose middle is among a trainer's samples. They are cut only if its memory needs more `pieces`."""
    whole = [batch for batch in batches if batch[len(batch) // 2] in own]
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


def check_cut(layout: StepLayout, settings: Settings, verdict: Verdict, has_batch_norm: bool) -> None:
    """Raises a UsageError if the check of the loss has shown that cut batches do not give the stock result."""
    # Local and asynchronous steps never give that result.
    if layout.adapted is None or settings.volatile or settings.has_local_steps:
        return
    if has_batch_norm:
        cause = "batch normalization would see only a part of each batch"
    elif verdict.mismatch is not None:
        cause = verdict.mismatch
    else:
        return
    raise UsageError(
        f"the trainers would have to cut the script's batches, which changes its result: {cause}; pass --ranks N to train as N processes "
        f"would, with N times the global batch, or --trainers {layout.accumulation} to keep that batch"
    )
