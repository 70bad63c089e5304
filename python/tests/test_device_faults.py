"""The handling of GPUs and workers that fail."""

import os
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from gradmesh_engine.devices import backends
from gradmesh_engine.devices.own_gpu import check_gpu_is_used, keep_gpu_selection
from gradmesh_engine.errors import AbortedError, IneligibleNodeError, describe_error


@pytest.mark.parametrize("prefix", ["CUDA error:", "CUDA driver error:", "HIP error:", "Triton Error [CUDA]:"])
def test_only_an_assertion_on_the_device_is_the_fault_of_the_script(prefix):
    causes = ("unspecified launch failure", "out of memory", "device-side assert triggered")
    failures = [describe_error(RuntimeError(f"{prefix} {cause}"), None) for cause in causes]
    assert [(each["kind"], each["isDeviceFull"]) for each in failures] == [("resource", False), ("resource", True), ("exception", False)]


def test_a_script_cannot_choose_another_gpu(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "GPU-leased")
    with monkeypatch.context() as patch:
        patch.setattr(type(os.environ), "__setitem__", type(os.environ).__setitem__)
        patch.setattr(torch.cuda, "is_initialized", lambda: False)
        keep_gpu_selection()
        os.environ.update(CUDA_VISIBLE_DEVICES="0")
        assert os.environ["CUDA_VISIBLE_DEVICES"] == "GPU-leased"


def test_a_trainer_that_has_lost_its_gpu_is_left_out(monkeypatch):
    monkeypatch.setattr(torch.version, "cuda", "12.8")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(IneligibleNodeError):
        check_gpu_is_used(is_on_gpu=False)


def test_a_group_that_hangs_in_its_first_sum_is_aborted(monkeypatch):
    aborted = threading.Event()
    monkeypatch.setattr(backends, "discard", lambda *_: aborted.set())

    def give_up():
        raise AbortedError

    with pytest.raises(AbortedError):
        backends.form_group(lambda: SimpleNamespace(allreduce=lambda _: aborted), torch.device("cpu"), give_up)
    assert aborted.wait(30)


CRASHING_WORKER = """
import ctypes, torch
from gradmesh_engine.data.reader import trainer_workers
def decode(_): ctypes.string_at(0)
loader = torch.utils.data.DataLoader([1], num_workers=1, collate_fn=decode, multiprocessing_context="fork")
loader.worker_init_fn = trainer_workers(loader, pinned=False)["worker_init_fn"]
batches = iter(loader)
for worker in torch.multiprocessing.active_children(): worker.join()
"""


def test_a_worker_that_crashes_shows_its_stack():
    command = [sys.executable, "-X", "faulthandler", "-c", CRASHING_WORKER]
    assert "in decode" in subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True, timeout=120).stderr
