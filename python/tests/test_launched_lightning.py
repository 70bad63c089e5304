"""Which of Lightning's Trainers span the ranks of `mesh run`."""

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
