"""What a call of `mesh python` does next."""

import pytest

from gradmesh_engine.spread.host.decisions import Candidate, ComputePartsHere, Divide, Examine, Situation, StayWhole, next_action
from gradmesh_engine.spread.host.noise import Division

A, B = Candidate("a", "cpu"), Candidate("b", "gpu")
SHARES = {"": 0.5, "a": 0.25, "b": 0.25}
EARLIER = Division([0], [5, 3], [], ["gpu"])


@pytest.mark.parametrize(
    ("situation", "action"),
    [
        (Situation(None, []), StayWhole()),
        (Situation(None, [A, B]), Examine("a", 0)),
        (Situation(None, [A, B], lost_trials=1), Examine("b", 0)),
        (Situation(None, [A, B], lost_trials=2), Examine("a", 1)),
        (Situation(8, [A], SHARES, is_cleared=False, may_examine=False), StayWhole()),
        (Situation(8, [A, B], SHARES), Divide(4, {"a": 2, "b": 2}, [])),
        (Situation(8, [A, B], {"": 0.5, "b": 0.5}), Divide(4, {"b": 4}, [])),
        (Situation(8, [A, B], is_forced=True), Divide(3, {"a": 3, "b": 2}, [])),
        (Situation(8, [A._replace(is_measured=False)], SHARES), StayWhole(["a"])),
        (Situation(8, [A._replace(most_rows=1), B], SHARES), Divide(5, {"a": 1, "b": 2}, [])),
        (Situation(8, [A], {"": 0, "a": 1}), Divide(1, {"a": 7}, [])),
        (Situation(8, [A], {"": 0, "a": 1}, has_template=True), Divide(0, {"a": 8}, [])),
        (Situation(8, [A, B], SHARES, repeats_noise=True), StayWhole([])),
        (Situation(8, [A, B], SHARES, repeats_noise=True, precedent=EARLIER), Divide(5, {"b": 3})),
        (Situation(8, [A], SHARES, repeats_noise=True, precedent=EARLIER), ComputePartsHere(EARLIER)),
    ],
)
def test_the_next_action(situation, action):
    assert next_action(situation) == action
