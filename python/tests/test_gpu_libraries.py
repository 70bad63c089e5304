# also runs in: gpu
"""What CUDA's libraries and the compiler do differently from plain PyTorch on a CPU."""

import pytest
import torch
import torch._dynamo  # Each forked trainer would otherwise import it.
from local_job import LocalJob
from problems import Problem, assert_same
from torch import nn

from gradmesh_engine.errors import describe_error
from gradmesh_engine.script import compiled_graphs
from gradmesh_engine.script.compiled_graphs import largest_compiled_share
from gradmesh_engine.script.objects.packing import PackedState
from gradmesh_engine.step.noise import ConstantNoise


def test_a_trial_gives_cudnn_the_dropout_without_which_it_refuses_to_make_its_state():
    with torch.library._scoped_library("aten", "IMPL") as library:
        library.impl("_cudnn_init_dropout_state", lambda dropout, *_, **__: torch.tensor(dropout), "CPU")
        with ConstantNoise():
            state = torch.ops.aten._cudnn_init_dropout_state(0.25, True, 1, dtype=torch.uint8, device="cpu")
    assert state == 0.25


def test_paged_state_is_stored_as_that_of_a_gpu_where_it_will_be_after_loading():
    paged = torch.ones(3)
    paged.is_paged = True
    assert b'"cuda"' in PackedState(paged)._text


@pytest.mark.parametrize(
    "error", [RuntimeError("CUDA error: invalid device ordinal"), ValueError("Some modules are dispatched on the CPU or the disk.")]
)
def test_a_script_that_needs_several_gpus_learns_that_it_has_one_and_is_not_restarted(error):
    failure = describe_error(error, None)
    assert failure["kind"] == "exception"
    assert "each trainer sees one GPU" in failure["message"]


@pytest.mark.slow
def test_a_job_says_that_one_compiled_graph_prevents_the_overlap_which_compiled_blocks_allow():
    def script():
        problem = Compiled()
        weights = problem.script()
        blocks = nn.Sequential(*(torch.compile(nn.Linear(4, 4), backend="aot_eager") for _ in range(4)))
        return weights, largest_compiled_share(blocks(torch.ones(4)).sum())

    class Compiled(Problem):
        def loss(self, batch):
            return nn.functional.cross_entropy(torch.compile(self.model, backend="aot_eager")(batch[0]), batch[1])

    with LocalJob(script, 2) as job:
        weights, share = job.finish()
        assert sum("torch.compile has made one graph" in text for method, text in job.notices if method == "info") == 1
    assert share == 1 / 4
    assert_same(weights, Problem().plain())


@pytest.mark.slow
def test_a_compiled_model_is_divided_at_its_buckets_only_if_its_sum_can_overlap(monkeypatch):
    monkeypatch.setattr(compiled_graphs, "BUCKET_BYTES", 2**20)

    class Wide(Problem):
        epochs = 1

        def make_model(self):
            return nn.Sequential(nn.Linear(4, 512), *(nn.Linear(512, 512) for _ in range(4)), nn.Linear(512, 2))

    class Compiled(Wide):
        def loss(self, batch):
            loss = nn.functional.cross_entropy(torch.compile(self.model, backend="aot_eager")(batch[0]), batch[1])
            self.share = largest_compiled_share(loss)
            return loss

    def script():
        problem = Compiled()
        return problem.script(), problem.share

    for trainers, expected in [(1, 1), (2, 1 / 4)]:
        with LocalJob(script, trainers) as job:
            weights, share = job.finish()
            assert "torch.compile" not in str(job.notices)
        assert share == pytest.approx(expected, abs=0.01)
        assert_same(weights, Wide().plain())
