"""Compares a trainer's imported code with that of the others.

When the original reaches its epochs, it publishes the fingerprints of its imports as a finding. The other trainers compare theirs with
that, also if their script has failed, and their nodes put any difference before the reason for which they stay out.

Before and after the batches of a validation, the trainers sum four numbers each: a hash of the fingerprints that they compare with, and
whether they are the main one, have imported further modules, or differ. If there are further modules, the main trainer sends its
fingerprints of them. It reads the files of those that it has not imported itself. Only the results of trainers without a difference count.

Versions are compared without a suffix such as `+cu128`, and an optional import that only some nodes find is a difference. A node with other
code cannot be kept out under an asynchronous strategy, in a split model, or once it has the main trainer. With `--shard`,
only the modules that the first part of a replica imports are.
"""

import dataclasses
import hashlib
import itertools
import json
from collections.abc import Callable
from typing import Any

import torch

from ...differences import report_difference
from ...errors import IneligibleNodeError
from ..evaluation import Evaluators, gather
from .imports import Fingerprints, Imports, as_released, computing_code, describe_differences
from .releases import REMEDY

# A finding has at most 60,000 characters.
_MAX_FINDING_CHARACTERS = 55_000


class CodeCheck:
    """One object serves a process.

    Args:
        agree: Returns the first value that any trainer has given under a name.
        report: Tells the trainer how this script's code differs.
    """

    def __init__(self, imports: Imports, agree: Callable[[str, Any], Any], report: Callable[[str], None]) -> None:
        self.imports = imports
        self._agree, self._report = agree, report
        # The code with which the job has begun.
        self._first: Fingerprints | None = None
        # The main trainer's code. It has been asked about `_asked`, of which it may lack some.
        self._reference: Fingerprints = {}
        self._asked: set[str] = set()
        self._reported = ""
        self._has_warned = False

    def begin(self, submitted: dict[str, str], is_compared: bool) -> None:
        """The other trainers wait for the original before they call this, so its code becomes the job's.

        Args:
            submitted: The versions of the user's packages, if this is another machine.
            is_compared: Whether the job compares the gradients of its trainers with those of the first one.

        Raises:
            IneligibleNodeError: The script computes with other versions, and no comparison would show what they change.
        """
        if self._first is None:
            own = self.imports.fingerprints()
            wanted = as_released(own, submitted)
            other = describe_differences(own, wanted) and describe_differences(computing_code(own), wanted)
            if other and (not is_compared or self._agree("code", None) is None):
                raise IneligibleNodeError(f"{other}, and no trainer with your packages can check this one's results; {REMEDY}")
            self._learn_first(_within_finding(own))
        self._compare()

    def may_change_results(self) -> bool:
        return bool(self._reported and describe_differences(computing_code(self.imports.fingerprints()), self._reference))

    def explain(self, error: BaseException, may_ask: bool) -> None:
        """Reports the differences before the script's error is reported, because they may be its cause."""
        if isinstance(error, ModuleNotFoundError) and error.name:
            self.imports.sought.add(error.name)
        if self._first is None and may_ask:
            self._learn_first(None)
        self._compare()

    def warn_if_different(self) -> None:
        """Runs before a validation in which this trainer's results count whatever its code is."""
        differences = describe_differences(self.imports.fingerprints(), self._reference | (self._first or {}))
        if differences and not self._has_warned:
            self._has_warned = True
            report_difference(f"{differences} on a trainer whose validations count; install the same code on all nodes")

    def select(self, evaluators: Evaluators, is_main: bool) -> Evaluators:
        """Leaves out the evaluators whose code differs from the main trainer's. All must call it, and it usually takes one small sum."""
        votes = self._vote(evaluators, is_main)
        leader = min(votes, key=lambda index: (not votes[index].is_main, votes[index].differs), default=evaluators.index)
        is_outdated = len({vote.reference for vote in votes.values()}) > 1 or any(vote.has_new_imports for vote in votes.values())
        if len(votes) > 1 and (is_outdated or votes[leader].differs):
            self._follow(evaluators, leader)
            votes = self._vote(evaluators, is_main)
        counted = {evaluators.index}
        if leader in votes:
            counted = {leader, *(index for index, vote in votes.items() if not vote.differs and vote.reference == votes[leader].reference)}
        return dataclasses.replace(evaluators, left_out=frozenset(range(evaluators.count)) - counted)

    def _vote(self, evaluators: Evaluators, is_main: bool) -> dict[int, _Vote]:
        """Returns no votes after a failure. Even its own is read from the sum, so that all parts of a sharded replica decide alike."""
        digest = hashlib.sha256(json.dumps(self._reference, sort_keys=True).encode()).digest()
        has_new_imports = not self._asked.issuperset(self.imports.fingerprints())
        own = _Vote(1 + int.from_bytes(digest[:6], "big"), is_main, has_new_imports, self._compare())
        if evaluators.over_parts is not None:
            own.differs = bool(evaluators.over_parts(torch.tensor([own.differs], dtype=torch.float64, device="cpu")) > 0)
        rows = torch.zeros(evaluators.count, 4, dtype=torch.float64, device="cpu")
        rows[evaluators.index] = rows.new_tensor(dataclasses.astuple(own))
        summed = evaluators.allreduce(rows.flatten()).view(rows.shape).tolist()
        return {index: _Vote(*row) for index, row in enumerate(summed) if row[0] > 0}

    def _follow(self, evaluators: Evaluators, leader: int) -> None:
        """Gets the leader's fingerprints of all modules that any evaluator has imported."""
        own = self.imports.fingerprints()
        # All trainers know the names in the job's finding.
        first = self._first or {}
        names = set(first).union(*filter(None, gather(sorted(own.keys() - first.keys()), evaluators)))
        found = None
        if evaluators.index == leader:
            found = {name: value for name in sorted(names) if (value := own.get(name) or self.imports.look_up(name))}
        found = gather(found, evaluators)[leader]
        if found is not None:
            self._reference, self._asked = found, names

    def _learn_first(self, own: Fingerprints | None) -> None:
        self._first = self._agree("code", own)
        self._reference = self._first or {}
        self._asked = set(self._reference)

    def _compare(self) -> bool:
        differences = describe_differences(self.imports.fingerprints(), self._reference)
        if differences not in ("", self._reported):
            self._reported = differences
            self._report(differences)
        return bool(differences)


@dataclasses.dataclass
class _Vote:
    # A hash of the fingerprints with which the trainer has compared its own.
    reference: int
    is_main: bool
    has_new_imports: bool
    differs: bool


def _within_finding(fingerprints: Fingerprints) -> Fingerprints:
    """Leaves the most deeply nested modules of a very large checkout to the first validation."""
    items = sorted(fingerprints.items(), key=lambda item: item[0].count("."))
    sizes = itertools.accumulate(len(json.dumps(item)) for item in items)
    return dict(item for item, size in zip(items, sizes, strict=True) if size <= _MAX_FINDING_CHARACTERS)
