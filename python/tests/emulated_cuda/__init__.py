"""Runs PyTorch code on emulated GPUs, which compute with the CPU's kernels. README.md describes what they can show."""

from .counts import Counts, ProcessLog
from .machine import Machine, machine_or_skip

__all__ = ["Counts", "Machine", "ProcessLog", "machine_or_skip"]
