"""The adapters' exchange of values, in which each sum makes all trainers wait for each other."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from gradmesh_engine.script.evaluation import Evaluators, gather

LOGS = [{"name": f"loss_{i}", "value": 1 / (i + 7), "weight": 8.0, "size": 8, "options": {"reduce_fx": "mean"}} for i in range(10)]
NOISE = torch.rand(10_000, generator=torch.Generator().manual_seed(0))


def gathered(values, may_inline):
    """Returns the result of each trainer and the number of sums. One more trainer makes no call."""
    barrier = threading.Barrier(len(values), timeout=60)
    vectors = [[] for _ in values]

    def trainer(index):
        def allreduce(vector):
            vectors[index].append(vector)
            barrier.wait()
            return sum(own[len(vectors[index]) - 1] for own in vectors)

        return gather(values[index], Evaluators(allreduce, index, len(values) + 1), may_inline)

    with ThreadPoolExecutor(len(values)) as pool:
        return list(pool.map(trainer, range(len(values)))), len(vectors[0])


@pytest.mark.parametrize(("floats", "may_inline", "sums"), [(10, True, 1), (1000, True, 2), (10_000, True, 2), (10, False, 2)])
def test_small_values_take_one_sum_and_all_arrive_unchanged(floats, may_inline, sums):
    results, count = gathered([LOGS, None, NOISE[:floats]], may_inline)
    assert count == sums
    for logs, nothing, tensor, absent in results:
        assert (logs, nothing, absent) == (LOGS, None, None)
        assert torch.equal(tensor, NOISE[:floats])


def test_an_interrupted_sum_leaves_each_trainer_its_own_value():
    assert gather(LOGS, Evaluators(lambda vector: vector * torch.nan, 1, 2), may_inline=True) == [None, LOGS]
