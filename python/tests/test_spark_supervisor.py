"""The supervisor that a Spark task leaves behind stops its node when the executor or the driver ends."""

import contextlib
import inspect
import os
import signal
import sys
import time

import pytest

from gradmesh import _supervisor
from gradmesh._lifelines import Lifelines

NODE = """
import json, os, time
print(json.dumps({"type": "joined", "peer": "a", "node": os.getpid(), "supervisor": os.getppid()}), flush=True)
time.sleep(600)
"""
TIMEOUT_S = 20


@contextlib.contextmanager
def supervised_node():
    """Yields the lifelines and the supervisor's process id, and then expects the node to end."""
    lifelines = Lifelines("127.0.0.1")
    settings = {"name": _supervisor.DRIVER, "lifeline": ["127.0.0.1", lifelines.port], "token": lifelines.token}
    settings |= {"command": [sys.executable, "-S", "-c", NODE], "flags": [], "env": {}, "ready": "joined"}
    pids = _supervisor.launch(inspect.getsource(_supervisor), settings, new_session=True)["joined"]
    with contextlib.closing(lifelines):
        yield lifelines, pids["supervisor"]
        deadline = time.monotonic() + TIMEOUT_S
        while os.path.exists(f"/proc/{pids['node']}"):
            if time.monotonic() > deadline:
                os.kill(pids["supervisor"], signal.SIGKILL)
                os.kill(pids["node"], signal.SIGKILL)
                pytest.fail("the node keeps running")
            time.sleep(0.01)


def test_node_stops_with_the_driver():
    with supervised_node() as (lifelines, _):
        lifelines.close()


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGTERM])
def test_node_stops_at_one_signal(number):
    with supervised_node() as (_, supervisor):
        os.kill(supervisor, number)


def test_node_stops_if_signals_overlap():
    """PySpark's daemon sends SIGHUP twice, so the second one can arrive while the first is handled."""
    for _ in range(20):
        with supervised_node() as (_, supervisor), contextlib.suppress(ProcessLookupError):
            for _ in range(2000):
                os.kill(supervisor, signal.SIGHUP)
