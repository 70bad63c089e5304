"""An unchanged Lightning script with batch normalization gets stock's result, whether its trainers synchronize or take turns."""

import pytest
from generated.runner import Schedule
from local_job import LocalJob
from unchanged.lightning_cases import case

pytest.importorskip("pytorch_lightning")

# The choice reads a clock that only the loss advances, by the seconds that `cost` gives for its number of samples.
TIMED = """
import ctypes, types
from gradmesh_engine.script.gradients import normalization
seconds = ctypes.c_double()
normalization.time = types.SimpleNamespace(perf_counter=lambda: seconds.value)
class Timed(Module):
    def loss(self, batch):
        seconds.value += cost(len(batch[0]))
        return nn.functional.cross_entropy(self.layers(batch[0]), batch[1], reduction=reduction) / 2
cost = lambda samples: samples
reduction = "mean"
"""
TRAIN = "\ntrain(Timed(nn.BatchNorm1d(8)), max_epochs=4)"
GHOST = """
class Ghost(nn.Sequential):
    def forward(self, rows):
        return torch.cat([self[0](part) for part in rows.split(4)])
train(Timed(Ghost(nn.BatchNorm1d(8))), max_epochs=2)
"""


def test_the_trainers_synchronize_if_that_is_faster_also_through_a_join_and_a_kill():
    timed = case(TIMED + TRAIN, schedule=Schedule(2, ((9, "join"), (18, "kill"))))
    timed.check()
    with LocalJob(timed.script(), 2, adapts=True) as job:
        assert "2 trainers compute a batch in 4000 ms instead of 8000 ms" in str(job.run(9).notices)


def test_unequal_parts_of_a_summed_loss_give_the_gradient_of_the_whole():
    case(TIMED + "reduction = 'sum'\ntrain(Timed(nn.BatchNorm1d(8)), max_epochs=1, sync_batchnorm=True)", schedule=Schedule(3)).check()


@pytest.mark.parametrize("lines", ["cost = lambda samples: 1 / samples" + TRAIN, GHOST], ids=["slower", "other calls"])
def test_the_trainers_otherwise_take_turns_and_name_the_ranks(lines):
    case(TIMED + lines, "warned", "stay whole.*--ranks 2", schedule=Schedule(2)).check()


def test_accumulated_batches_move_the_running_statistics_as_in_one_process():
    lines = "train(Module(nn.BatchNorm1d(8)), accumulate_grad_batches=2)"
    case(lines, "warned", "one trainer computes a whole step", schedule=Schedule(2, ((1, "join"), (3, "kill")))).check()
