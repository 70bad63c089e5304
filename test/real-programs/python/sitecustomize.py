"""Reports each optimizer step of a program to the test, and waits for its answer. The suite's environments run it at their start."""

import importlib.machinery
import json
import os
import socket
import sys

ADDRESS = os.environ.get("OBSERVER_SOCKET", "/tmp/observer")


class Observer:
    def __init__(self, torch):
        from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

        self.has_computed = False
        self.initial = []
        stock_backward = torch.Tensor.backward

        def backward(*args, **kwargs):
            self.has_computed = True
            return stock_backward(*args, **kwargs)

        torch.Tensor.backward = backward
        register_optimizer_step_pre_hook(self.before_step)
        register_optimizer_step_post_hook(self.after_step)

    def before_step(self, optimizer, *_):
        if not self.initial:
            self.initial = [(own, own.detach().clone()) for group in optimizer.param_groups for own in group["params"]]

    def after_step(self, *_):
        squares = sum(float((own.detach() - first).square().sum()) for own, first in self.initial)
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(ADDRESS)
            connection.sendall(json.dumps({"hasComputed": self.has_computed, "distance": squares**0.5}).encode() + b"\n")
            connection.recv(1)
        self.has_computed = False


class TorchFinder:
    """The program decides when PyTorch is imported."""

    def find_spec(self, name, path=None, target=None):
        if name != "torch":
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def exec_module(module):
            execute(module)
            Observer(module)

        spec.loader.exec_module = exec_module
        return spec


if os.path.exists(ADDRESS):
    sys.meta_path.insert(0, TorchFinder())
