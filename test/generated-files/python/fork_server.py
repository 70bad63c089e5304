"""Runs a script as plain Python for each line of the input, which is `[id, folder, argv]` in JSON. PyTorch is imported only once."""

import gc
import json
import os
import runpy
import sys

import gradmesh_engine.script.main  # noqa: F401

gc.freeze()
for line in sys.stdin:
    request, folder, sys.argv = json.loads(line)
    child = os.fork()
    if child == 0:
        os.chdir(folder)
        sys.path[0] = folder
        runpy.run_path(sys.argv[0], run_name="__main__")
        # The interpreter ends as usual: it waits for threads, runs the exit handlers and flushes open files.
        gc.unfreeze()
        sys.exit()
    _, status = os.waitpid(child, 0)
    print(f"request {request} ended with {os.waitstatus_to_exitcode(status)}.", flush=True)
