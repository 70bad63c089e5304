"""Writes to a small file system with real libraries, each of which reports a full disk in its own way."""

import sqlite3
import subprocess

import numpy
import pytest
import torch

from gradmesh_engine.errors import describe_error
from gradmesh_engine.full_disk import disks

FULL = "a file system of this machine is full"
FLOATS = 2**21


@pytest.fixture
def disk(tmp_path):
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", tmp_path], check=False).returncode != 0:
        pytest.skip("it needs the right to mount a file system")
    yield tmp_path
    subprocess.run(["umount", "--lazy", tmp_path], check=True)


def save_and_clean_up(path):
    try:
        torch.save(torch.ones(FLOATS), path)
    finally:
        disks.before_change(str(path))
        path.unlink()


def insert(path):
    with sqlite3.connect(path) as database:
        database.execute("create table t as select zeroblob(?)", [4 * FLOATS])


WRITERS = {
    "python": lambda path: path.write_bytes(bytes(4 * FLOATS)),
    "torch": lambda path: torch.save(torch.ones(FLOATS), path),
    "numpy": lambda path: numpy.save(path, numpy.ones(FLOATS)),
    "program": lambda path: subprocess.run(["dd", "if=/dev/zero", f"of={path}", "bs=1M", "count=8"], check=True),
    "clean-up": save_and_clean_up,
    "sqlite": insert,
}


@pytest.mark.parametrize("writer", WRITERS)
def test_a_failed_write_is_blamed_on_the_disk(disk, writer):
    disks.before_change(str(disk / "result"))
    with pytest.raises((OSError, RuntimeError, subprocess.CalledProcessError, sqlite3.Error)) as raised:
        WRITERS[writer](disk / "result")
    assert FULL in describe_error(raised.value, None)["message"]


def test_a_mistake_is_not_blamed_on_a_disk_with_room(disk):
    with pytest.raises(RuntimeError) as raised:
        torch.save(torch.ones(1), disk / "missing" / "result")
    assert FULL not in describe_error(raised.value, str(disk))["message"]
    assert list(disk.iterdir()) == []
