"""Decides what a call does next. It has no state and does no I/O, so sites.py gathers the facts and carries out the answer."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from ..checks.rows import sizes_for
from .noise import Division

# It stands for the script among the shares.
SCRIPT = ""


class Candidate(NamedTuple):
    """A trainer that is free and can load the module."""

    id: str
    environment: str
    # Whether the link knows its speed.
    is_measured: bool = True
    # It has run out of memory with more rows.
    most_rows: int | None = None


@dataclass(frozen=True)
class Situation:
    # It is None until a trial has found the rows.
    rows: int | None
    candidates: Sequence[Candidate]
    shares: Mapping[str, float] = field(default_factory=dict)
    # With `--trainers`, all candidates work, and a share that is not named is 1.
    is_forced: bool = False
    is_cleared: bool = True
    may_examine: bool = True
    # The trials that have ended with their trainer.
    lost_trials: int = 0
    # Whether an earlier call gives the form of the output, so that the script needs no rows.
    has_template: bool = False
    # Whether the call has noise, and begins with the generators' state of an earlier one, and how that one was divided.
    repeats_noise: bool = False
    precedent: Division | None = None
    # The rows of an argument that are on trainers already.
    resident: Mapping[str, int] | None = None


@dataclass(frozen=True)
class StayWhole:
    # These trainers get the weights and a few rows meanwhile, so that they can be measured.
    warming: Sequence[str] = ()


@dataclass(frozen=True)
class Examine:
    trainer: str
    halvings: int


@dataclass(frozen=True)
class Divide:
    own_rows: int
    rows: Mapping[str, int]
    warming: Sequence[str] = ()


@dataclass(frozen=True)
class ComputePartsHere:
    """The script computes all parts of the precedent, because no trainers can."""

    division: Division


def next_action(situation: Situation) -> StayWhole | Examine | Divide | ComputePartsHere:
    candidates, rows = situation.candidates, situation.rows
    needs_trial = rows is None or not situation.is_cleared
    can_examine = needs_trial and situation.may_examine and candidates
    if situation.repeats_noise and situation.precedent is not None and not (can_examine and situation.is_forced):
        return _as_before(situation.precedent, [] if needs_trial else [each for each in candidates if each.is_measured])
    if can_examine:
        # A trainer may have died for lack of memory, so each has its turn before the rows are halved.
        halvings, turn = divmod(situation.lost_trials, len(candidates))
        return Examine(candidates[turn].id, halvings)
    if rows is None or needs_trial:
        return StayWhole()
    warming = [each.id for each in candidates if not each.is_measured]
    working = [each for each in candidates if each.is_measured and (situation.is_forced or each.id in situation.shares)]
    if not working or situation.repeats_noise:
        return StayWhole(warming)
    resident = situation.resident
    if resident and {each.id for each in working} >= resident.keys() and (situation.has_template or sum(resident.values()) < rows):
        return Divide(rows - sum(resident.values()), resident, warming)
    shares = [situation.shares.get(each, 1) for each in (SCRIPT, *(each.id for each in working))]
    _, *sizes = sizes_for(rows, shares, least=0 if situation.has_template else 1)
    fitting = {each.id: size if each.most_rows is None else min(size, each.most_rows) for each, size in zip(working, sizes, strict=True)}
    given = {trainer: size for trainer, size in fitting.items() if size > 0}
    return Divide(rows - sum(given.values()), given, warming) if given else StayWhole(warming)


def _as_before(division: Division, candidates: Sequence[Candidate]) -> Divide | ComputePartsHere:
    """Another kind of device would draw other noise."""
    own_rows, *sizes = division.sizes
    free, rows = list(candidates), {}
    for size, environment in zip(sizes, division.environments, strict=True):
        alike = next((each for each in free if each.environment == environment and (each.most_rows or size) >= size), None)
        if alike is None:
            return ComputePartsHere(division)
        free.remove(alike)
        rows[alike.id] = size
    return Divide(own_rows, rows)
