"""The entry point of the process. It prepares the process before it imports torch, which takes seconds."""

import contextlib
import gc
import importlib
import os
import signal
import sys
from collections.abc import Iterator


@contextlib.contextmanager
def importing_engine() -> Iterator[None]:
    # The names of this package's modules must not hide those of the model's modules.
    folder = os.path.dirname(os.path.realpath(__file__))
    path = [entry for entry in sys.path if entry != folder]
    # A copy of these packages that pip has installed may be of another release.
    sys.path[:] = [os.path.dirname(folder), *path]
    # The imports create half a million objects that live as long as the process, so the garbage collector need not visit them.
    gc.disable()
    try:
        # This starts the script's clock, because plain Python would import torch too.
        importlib.import_module("gradmesh_engine.waits")
        yield
    finally:
        sys.path[:] = path
    gc.freeze()
    gc.enable()


def start_cold() -> None:
    with importing_engine():
        from gradmesh_engine.errors import log_to_node
        from gradmesh_engine.node.channel import Channel
        from gradmesh_engine.script import main as script
        from gradmesh_engine.script.trainers.requests import requests_before_restart

        channel = Channel(3, 3)
        log_to_node(channel.notify)
        received = requests_before_restart() or [channel.receive_request()]
        is_script, is_rule = "scriptArgs" in received[0], received[0]["type"] == "openRule"
        if received[0].get("mode") == "check":
            importlib.import_module("gradmesh_engine.devices.without_gpu").keep_on_host()
        if is_script:
            from gradmesh import _unchanged as adapters
        elif is_rule:
            from gradmesh_engine.node.outer_rule import OuterRuleService
        else:
            from gradmesh_engine.model_file.session import Session
    if is_script:
        script.run_script(channel, received, adapters)
    script.is_loading_model_file = True
    channel.serve(OuterRuleService() if is_rule else Session(channel), received[0])


def start_as_spare() -> None:
    with contextlib.ExitStack() as watch:
        with importing_engine():
            from gradmesh_engine.spare.process import Spare

            spare = Spare()
            watch.enter_context(spare.watching())
            # The order is that of a cold start.
            # isort: off
            from gradmesh_engine.errors import log_to_node
            from gradmesh_engine.node.channel import Channel
            from gradmesh_engine.node.protocol import from_message
            from gradmesh_engine.node.settings import Settings
            from gradmesh_engine.script import main as script
            from gradmesh_engine.node.program import generator_states
            from gradmesh import _unchanged as adapters
            # isort: on
        log_to_node(spare.notify)
        settings = from_message(Settings, spare.settings)
        prepared = script.prepare(settings)
        prepared.project = spare.run_imports(generator_states)
        prepared.drawn_words = spare.drawn_words
    notices = spare.wait_for_job(lambda: prepared.leading_imports(settings))
    channel = Channel(3, 3)
    log_to_node(channel.notify)
    for notice in notices:
        channel.notify(*notice)
    script.run_script(channel, [channel.receive_request()], adapters, prepared)


def start_as_spread_trainer(threads: str, device: str, release: str) -> None:
    with importing_engine():
        from gradmesh_engine.spread import trainer
    trainer.main(int(threads), device == "gpu", release)


def main() -> None:
    # Slurm and systemd signal every process of a node. This one must keep running until the node has saved the job and ends it.
    signal.signal(signal.SIGTERM, lambda *_: None)
    # The processes that the model forks, such as those of a multiprocessing pool, are stopped with SIGTERM.
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    if sys.argv[1:2] == ["spread"]:
        start_as_spread_trainer(*sys.argv[2:])
    elif "GRADMESH_SPARE" in os.environ:
        start_as_spare()
    else:
        start_cold()


main()
