"""The entry point of the process. It prepares the process before it imports torch, which takes seconds."""

import gc
import importlib
import os
import signal
import sys


def main() -> None:
    # Slurm and systemd signal every process of a node. This one must keep running until the node has saved the job and ends it.
    signal.signal(signal.SIGTERM, lambda *_: None)
    # The processes that the model forks, such as those of a multiprocessing pool, are stopped with SIGTERM.
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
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
    finally:
        sys.path[:] = path
    gc.freeze()
    gc.enable()
    if is_script:
        script.run_script(channel, received, adapters)
    script.is_loading_model_file = True
    channel.serve(OuterRuleService() if is_rule else Session(channel), received[0])


main()
