"""Lets `mesh train SCRIPT.py` run a script that uses Lightning's Trainer. See docs/train/frameworks.md."""

from ._strategy import Strategy

__all__ = ["Strategy"]
