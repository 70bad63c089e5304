"""Decides which micro-batches a trainer computes for its share of a step. step.py carries that out."""

import itertools
from dataclasses import dataclass

from ..loaders.samples import MicroBatch, Samples, StepLayout
from ..loaders.whole_batches import keeps_batches_whole, nearest_batches
from ..splits.split import Split
from .trainer import Positions, Share


@dataclass(frozen=True)
class SharePlan:
    share: Share
    # All samples of the step, and the loader's batches that they consist of.
    whole: MicroBatch
    batches: list[range]
    # The samples that `job.all_gather` puts together.
    gathered: range
    micro_batches: list[MicroBatch]
    # The numbers of samples that the job has given this replica, and that it computes. They differ while the trainers take turns.
    assigned: int
    computed: int
    is_cut: bool


def plan_share(share: Share, samples: Samples, split: Split, *, takes_turns: bool) -> SharePlan:
    """The result depends only on the arguments. With `takes_turns`, each batch stays whole on one of the trainers."""
    epoch, start, end, *_ = share.positions
    whole = MicroBatch(epoch, samples.batch_at(epoch, start))
    batches = samples.batches_at(epoch, start)
    micro_batches = divide_share(share.positions, batches, samples, split, takes_turns=takes_turns)
    assigned = len(samples.locate(epoch, start, end))
    is_moved = takes_turns or samples.layout.pairs_samples or samples.layout.keeps_steps_whole
    return SharePlan(
        share=share,
        whole=whole,
        batches=batches,
        gathered=whole.positions if share.gathered is None else samples.locate(epoch, *share.gathered),
        micro_batches=micro_batches,
        assigned=assigned,
        computed=sum(len(each.positions) for each in micro_batches) if is_moved else assigned,
        is_cut=is_cut(samples.layout, split, whole, batches, micro_batches),
    )


def divide_share(positions: Positions, batches: list[range], samples: Samples, split: Split, *, takes_turns: bool) -> list[MicroBatch]:
    """Returns this trainer's micro-batches for some positions in the step that has these `batches`."""
    epoch, start, end, pieces, replicas = positions
    if samples.layout.ranks is not None:
        return split.assign(samples.ranks_at(epoch, start, end))
    if samples.layout.keeps_steps_whole:
        step = samples.batch_at(epoch, start)
        has_turn = nearest_batches(samples.locate(epoch, start, end), [step], 1, turn=start // samples.size.batch_size)
        ranges = nearest_batches(step, batches, pieces) if has_turn else []
    elif keeps_batches_whole(samples.layout, replicas):
        ranges = nearest_batches(samples.locate(epoch, start, end), batches, pieces)
    elif takes_turns:
        ranges = nearest_batches(samples.locate(epoch, start, end), batches, pieces, turn=start // samples.size.batch_size)
    else:
        edges = [start + (end - start) * piece // pieces for piece in range(pieces + 1)]
        located = [samples.locate(epoch, first, last) for first, last in itertools.pairwise(edges) if first < last]
        ranges = [_part_of(batch, piece, samples) for piece in located for batch in batches]
    return [part for each in ranges if each for part in split.divide(MicroBatch(epoch, each), samples.layout.micro_batch_size)]


def _part_of(batch: range, piece: range, samples: Samples) -> range:
    """The rule must not depend on the number of trainers, which may change within a step."""
    start, stop = max(piece.start, batch.start), min(piece.stop, batch.stop)
    is_short = 1 < len(batch) < samples.size.batch_size // samples.layout.batches
    if not (samples.layout.pairs_samples and is_short and start < stop):
        return range(start, stop)

    def between_pairs(edge: int) -> int:
        even = edge + (edge - batch.start) % 2
        return even if even < batch.stop - 1 else batch.stop

    return range(between_pairs(start), between_pairs(stop))


def is_cut(layout: StepLayout, split: Split, whole: MicroBatch, batches: list[range], micro_batches: list[MicroBatch]) -> bool:
    """Whether the loss is computed on other samples than it would be in one process. `whole` has those of the step."""
    if layout.ranks is not None or len(whole.positions) < 2 or not micro_batches:
        return False
    alone = [MicroBatch(whole.epoch, batch) for batch in batches]
    return split.divides_batches or any(micro_batch not in alone for micro_batch in micro_batches)
