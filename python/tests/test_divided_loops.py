# also runs in: divided, newest_libraries, oldest_libraries
"""Generated loops give plain Python's printed values and weights when their calls are divided, through kills and joins."""

import os

import pytest
from divided.harness import compare
from divided.loops import schedule_for, source_for, traits_for

pytest.importorskip("cloudpickle")

COUNT = 96 if os.environ.get("GRADMESH_TEST_ALL_CASES") else 12
FIRST = int(os.environ.get("GRADMESH_TEST_SEED", 0)) % 100_000
# In this loop, a trainer loses its neighbour while it waits for weights inside `checkpoint()`.
BROKEN_CHECKPOINT = 44333
# In this one, a trainer traces a part after the compiler has marked its parameters.
MARKED_PARAMETERS = 78821


@pytest.mark.parametrize("seed", sorted({BROKEN_CHECKPOINT, *range(FIRST, FIRST + COUNT)}))
def test_a_generated_loop_gives_plain_results_through_kills_and_joins(tmp_path, seed):
    traits = traits_for(seed)
    print(sorted(traits))
    run = compare(tmp_path, source_for(traits), trainers=2, schedule=schedule_for(seed))
    assert run.lines == []
    assert run.divided["Net in training"] > 0


@pytest.mark.parametrize("seed", range(FIRST, FIRST + COUNT // 2))
def test_every_call_of_a_generated_loop_is_divided(tmp_path, seed):
    traits = traits_for(seed + COUNT)
    print(sorted(traits))
    run = compare(tmp_path, source_for(traits))
    assert (run.lines, run.whole, run.divided["Net in training"]) == ([], {}, 12)


@pytest.mark.parametrize("seed", sorted({MARKED_PARAMETERS, *range(FIRST + 2 * COUNT, FIRST + 2 * COUNT + COUNT // 2)}))
def test_a_generated_loop_gives_plain_results_if_the_script_computes_no_rows(tmp_path, seed):
    # A change of the module makes the script compute a row.
    traits = traits_for(seed) - {"annealed attribute", "annealed global"}
    print(sorted(traits))
    run = compare(tmp_path, source_for(traits), trainers=1 + seed % 2, schedule={17: "kill"}, own_share=0)
    assert run.lines == [] and 0 in run.own_rows
