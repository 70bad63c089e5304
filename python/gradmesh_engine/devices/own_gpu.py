"""Keeps a script on the GPU that its trainer has leased."""

import os
import sys
from typing import Any

import torch

from ..errors import IneligibleNodeError, logger
from ..user_code import caller_of
from ..wording import worded

_SELECTORS = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES")
# The script's own choices of GPUs, whether or not they have had an effect.
_selections: list[str] = []


def note_gpu_selection() -> None:
    """Lets `selected_gpus` know the script's choice. Call it after `keep_gpu_selection`."""
    environment: Any = type(os.environ)
    assign = environment.__setitem__

    def note_and_assign(variables: Any, name: str, value: str) -> None:
        if name in _SELECTORS and not torch.cuda.is_initialized() and caller_of(sys._getframe(1)) == "user":
            _selections.append(value)
        assign(variables, name, value)

    environment.__setitem__ = note_and_assign


def selected_gpus(available: int) -> int:
    """Returns how many of the user's GPUs the script would see under plain Python."""
    return min(available, len(_selections[-1].split(","))) if _selections else available


def keep_gpu_selection() -> None:
    """Ignores the script's own choice of a GPU, which would put all trainers of a machine on that one."""
    environment: Any = type(os.environ)
    leased = {name: os.environ.get(name) for name in _SELECTORS}
    assign = environment.__setitem__

    def assign_unless_selector(variables: Any, name: str, value: str) -> None:
        # Once CUDA has read the variable, a change concerns only child processes.
        if name in _SELECTORS and value not in ("", "-1", leased[name]) and not torch.cuda.is_initialized():
            logger.warning(f"the script's {name}={value} is ignored, because the job gives each trainer its GPU")
        else:
            assign(variables, name, value)

    environment.__setitem__ = assign_unless_selector


def check_gpu_is_used(is_on_gpu: bool) -> None:
    """After a fault of the driver, most scripts fall back to the CPU, and all other trainers would wait for this one."""
    if is_on_gpu:
        return
    if (torch.version.cuda or torch.version.hip) and not torch.cuda.is_available():
        raise IneligibleNodeError("PyTorch cannot use this trainer's GPU; check the driver with mesh doctor, or pass --where device=cpu")
    remedy = worded("move it before attach()", "let the Trainer use the GPU")
    logger.warning(f"the trainer has a GPU, but the script's model is on the CPU; {remedy}, or pass --where device=cpu")
