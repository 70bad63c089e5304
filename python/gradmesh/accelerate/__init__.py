"""Lets `mesh train SCRIPT.py` run a script that uses Accelerate. See docs/train/frameworks.md."""

from ._accelerator import Accelerator

__all__ = ["Accelerator"]
