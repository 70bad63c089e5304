"""Which of Lightning's Trainers span the ranks of `mesh run`."""

import socket

import pytest
from generated.runner import run_in_fork

pytest.importorskip("pytorch_lightning")

SCRIPT = """
import os
from gradmesh_engine.compat import ranks
from pytorch_lightning import Trainer
os.environ.update(RANK="1", LOCAL_RANK="0", GROUP_RANK="1", TORCHELASTIC_RUN_ID="job")
os.environ.update(WORLD_SIZE="2", LOCAL_WORLD_SIZE="1", GROUP_WORLD_SIZE="2")
ranks.install(2, False, "alone")
size = Trainer(accelerator="cpu", logger=False, {}).world_size
assert size == {}, size
"""
# This file is among the script's callers, so it must not read like one that uses its rank.
FOLD = "default_root_dir=os.environ[{!r}]".format("rank".upper())


@pytest.mark.parametrize(
    ("arguments", "size"),
    [("", 2), ("devices=1, strategy='ddp'", 2), (f"{FOLD}, strategy='ddp'", 2), ("devices=1", 1), ("devices='1'", 1), (FOLD, 1)],
)
def test_a_trainer_stays_alone_if_the_script_asks_for_one_device_or_reads_its_rank(arguments, size, tmp_path):
    assert run_in_fork(SCRIPT.format(arguments, size), tmp_path / "run") is None


RESULTS = """
import os, torch, torchmetrics
import pytorch_lightning as lightning
from gradmesh_engine.compat import ranks

class Counting(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.total = torchmetrics.SumMetric()
    def predict_step(self, x):
        return x
    def test_step(self, x):
        self.total.update(x)
        self.log_dict(dict(mean=x.mean(), total=self.total))
        self.log("count", float(len(x)), reduce_fx="sum", sync_dist=True)
    validation_step = test_step

child = os.fork()
number = str(int(child == 0))
os.environ.update(RANK=number, LOCAL_RANK="0", GROUP_RANK=number, TORCHELASTIC_RUN_ID="job", GLOO_SOCKET_IFNAME="lo")
os.environ.update(WORLD_SIZE="2", LOCAL_WORLD_SIZE="1", GROUP_WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT="{}")
ranks.install(2, False, "alone")
trainer = lightning.Trainer(accelerator="cpu", devices={!r}, logger=False)
module, loader = Counting(), torch.utils.data.DataLoader(torch.arange(7.0).square(), 2)
assert trainer.world_size == 2
assert torch.cat(trainer.predict(module, loader)).tolist() == [0, 1, 4, 9, 16, 25, 36]
for method in (trainer.test, trainer.validate):
    results = method(module, loader)
    assert results == [dict(mean=13, total=91, count=7)], results
assert child == 0 or os.waitpid(child, 0)[1] == 0
"""


@pytest.mark.parametrize("devices", ["auto", -1])
def test_imposed_ddp_leaves_each_rank_the_results_of_one_process(devices, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    assert run_in_fork(RESULTS.format(port, devices), tmp_path / "run") is None
