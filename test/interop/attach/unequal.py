"""Runs another script, whose activation layer takes SAMPLE_MS for each training sample. Each node has its own value."""

import os
import runpy
import sys
import time

import torch


def sleep(module, inputs):
    if module.training and isinstance(module, torch.nn.Tanh):
        time.sleep(len(inputs[0]) * float(os.environ["SAMPLE_MS"]) / 1000)


torch.nn.modules.module.register_module_forward_pre_hook(sleep)
sys.argv = sys.argv[1:]
runpy.run_path(sys.argv[0], run_name="__main__")
with open(os.environ["ENDS_FILE"], "a") as file:
    print("ended", file=file)
