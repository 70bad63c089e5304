"""Finds out what the inner loop does to the attached objects besides computing gradients, and undoes that after each trial."""

import contextlib
import copy
from collections.abc import Iterator
from typing import Any

import torch
from torch.optim import Optimizer

from ...compat.torch import norms_of_all
from ...data.batches import tensors_in
from ...errors import UsageError
from ..objects.object_state import load_state, name_of
from ..objects.packing import PackedState
from ..splits.split import Split


class TrialEffects:
    """Create it before the first trial.

    Attributes:
        buffers: The values of the model's buffers on the host, before the trials and after each one.
        changed: Describes the other state that the trials have changed.
    """

    def __init__(self, split: Split) -> None:
        attached = split.attached
        self._live = split.replica.buffers
        self.buffers = [self._live.values().cpu()]
        self.changed: set[str] = set()
        self._objects: list[tuple[str, Any, str, Any]] = []
        self._parameters = [slot.tensor for slot in attached.slots]
        kinds = {(type(own), own.dtype, own.layout, own.device) for own in self._parameters}
        self._are_alike = kinds == {(torch.nn.Parameter, torch.float32, torch.strided, self._live.device)}
        named = [(f"the attached {name_of(value)}", value) for value in attached.others if not isinstance(value, Optimizer)]
        if attached.model_state is not None:
            named.append(("buffers or extra state of the model", attached.model_state))
        if split.peers is not None:
            # Reading any other state may need the other parts.
            named = [(name, value) for name, value in named if isinstance(value, torch.nn.Module) and not list(value.parameters())]
        for name, value in named:
            state = value.state_dict()
            # Under plain Python, a state need not be one that could travel.
            with contextlib.suppress(UsageError):
                digest = PackedState(state).digest([])
                on_host = {id(tensor): tensor.detach().to("cpu", copy=True) for tensor in tensors_in(state)}
                devices = [(on_host[id(tensor)], tensor.device) for tensor in tensors_in(state)]
                self._objects.append((name, value, digest, (copy.deepcopy(state, on_host), devices)))

    @contextlib.contextmanager
    def trial(self, undoes: bool = True) -> Iterator[None]:
        """Encloses the script's code for a trial."""
        norms = self._norms()
        yield
        self.buffers.append(self._live.values().cpu())
        if not torch.allclose(norms, self._norms(), rtol=1e-6, equal_nan=True):
            self.changed.add("parameters of the model")
        # The trainers combine the changes of these buffers, also of those in other attached modules.
        self._live.load(self.buffers[0])
        for name, value, digest, (state, devices) in self._objects:
            if PackedState(value.state_dict()).digest([]) != digest:
                self.changed.add(name)
                if undoes:
                    load_state(value, copy.deepcopy(state, {id(tensor): tensor.to(device, copy=True) for tensor, device in devices}))
        self._live.load(self.buffers[-1])

    def _norms(self) -> torch.Tensor:
        if self._are_alike:
            return torch.stack(norms_of_all(self._parameters))
        norms = (torch.linalg.vector_norm(p.detach(), dtype=torch.promote_types(p.dtype, torch.float32)) for p in self._parameters)
        return torch.stack([norm.to(self._live.device) for norm in norms])
