"""The settings of PyTorch that decide what a call computes. A trainer takes them over for each call."""

import contextlib
import functools
import logging
import os
from collections.abc import Iterator
from dataclasses import dataclass

import torch

from ...compat.torch_calls import kernel_settings, set_kernel_settings
from .encoding import Message

# Lightning and the Trainer set it while they run, because cuBLAS is deterministic only with it.
_WORKSPACE_VARIABLE = "CUBLAS_WORKSPACE_CONFIG"


@dataclass(unsafe_hash=True)
class Modes(Message):
    grad: bool
    inference: bool
    # The type of autocast on the device that computes, if it is on.
    autocast: str | None
    default_type: str
    creates_on_device: bool
    deterministic: bool
    # The choice of kernels for matrix products, convolutions and attention.
    kernels: str
    workspace: str | None
    log_level: int
    # Whether each part normalizes with the statistics of its own rows.
    has_local_norm: bool

    @staticmethod
    def current(device: torch.device, has_local_norm: bool) -> Modes:
        return Modes(
            grad=torch.is_grad_enabled(),
            inference=torch.is_inference_mode_enabled(),
            autocast=_name_of(torch.get_autocast_dtype(device.type)) if torch.is_autocast_enabled(device.type) else None,
            default_type=_name_of(torch.get_default_dtype()),
            creates_on_device=torch.get_default_device().type != "cpu",
            deterministic=torch.are_deterministic_algorithms_enabled() and not torch.is_deterministic_algorithms_warn_only_enabled(),
            kernels=kernel_settings(),
            workspace=os.environ.get(_WORKSPACE_VARIABLE),
            log_level=logging.getLogger().level,
            has_local_norm=has_local_norm,
        )

    def adopt(self) -> None:
        """Applies the settings that belong to the whole process. Only a trainer does this."""
        torch.set_default_dtype(getattr(torch, self.default_type))
        if self.deterministic != torch.are_deterministic_algorithms_enabled():
            torch.use_deterministic_algorithms(self.deterministic)
        set_kernel_settings(self.kernels)
        if self.workspace is not None:
            os.environ[_WORKSPACE_VARIABLE] = self.workspace
        logging.getLogger().setLevel(self.log_level)

    @contextlib.contextmanager
    def applied(self, device: torch.device) -> Iterator[None]:
        """Applies those that belong to a block. Autocast's cache is off, because it would hide some operators of a later call."""
        dtype = None if self.autocast is None else getattr(torch, self.autocast)
        with (
            torch.inference_mode(self.inference),
            torch.set_grad_enabled(self.grad),
            torch.autocast(device.type, dtype, enabled=self.autocast is not None, cache_enabled=False),
            device if self.creates_on_device else contextlib.nullcontext(),
        ):
            yield


def _name_of(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def environment_of(device: torch.device) -> str:
    """Two processes with the same result choose the same operators for the same code."""
    hardware = torch.cuda.get_device_name(device) if device.type == "cuda" else torch.backends.cpu.get_cpu_capability()
    return f"PyTorch {torch.__version__} on {hardware}"


@functools.cache
def this_machine() -> str:
    """Two processes with the same result share their GPUs' bus and their loopback interface."""
    with open("/proc/sys/kernel/random/boot_id") as file:
        return f"{file.read().strip()} {os.readlink('/proc/self/ns/net')}"
