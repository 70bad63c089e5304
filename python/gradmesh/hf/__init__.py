"""Lets `mesh train SCRIPT.py` run a script that uses Hugging Face's Trainer. See docs/train/frameworks.md."""

from ._trainer import Trainer, TrainerMixin

__all__ = ["Trainer", "TrainerMixin"]
