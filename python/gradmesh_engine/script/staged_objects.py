"""Cuts the model that a script has attached into stages, so that the script's own code still works on it.

The parameters of other stages remain in the model and the optimizer as frozen placeholders that take no memory.
"""

import math
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import nn

from ..batches import tensors_in
from ..channel import Message
from ..errors import AbortedError, MateLostError, UsageError
from ..parts.building import initial_values_of, replace_data
from ..parts.calls import constant_like
from ..parts.cuts import Plan
from ..parts.export import Exporter
from ..parts.link import Link
from ..parts.split import Mates, sum_of_squares
from ..pretrained import Pretrained
from .attached import Attached
from .placement import DeferredMoves
from .staged_calls import StagedCalls

_own_total_norm = torch.nn.utils.get_total_norm


class StagedAttached(Attached):
    """Its `slots` and `frozen` hold the parameters that this stage owns. Without a plan, as at submission, all of them are constants."""

    def __init__(self, objects: Sequence[Any], settings: Message, mates: Mates, moves: DeferredMoves, plan: Plan | None) -> None:
        self._mates, self._moves, self._plan = mates, moves, plan
        self._scratch = os.path.dirname(settings["source"])
        self.link = Link(mates)
        # The stage that owns each parameter and buffer.
        self.owners: dict[str, int] = {}
        # The ids of the parameters that other stages own.
        self._foreign: set[int] = set()
        # The norms of the whole model's gradients and of this stage's, as the script got them. They are known only after a step.
        self.norms: tuple[float, float] | None = None
        self._gathered: tuple[Any, dict[nn.Parameter, torch.Tensor]] = (None, {})
        super().__init__(objects)
        self.frozen = {name: parameter for name, parameter in self.frozen.items() if self.owners.get(name) == mates.index}

    def _optimized(self) -> set[int]:
        return super()._optimized() - self._foreign

    def _prepare(self, trained: list[nn.Module]) -> None:
        copies = [value for value in self.others if isinstance(value, nn.Module) and next(value.parameters(), None) is not None]
        if len(trained) + len(copies) > 1:
            raise UsageError("--pipeline cuts one module into stages, but the script attaches several with parameters; use --shard")
        if any(tensor.ndim > 0 for tensor in self.optimizer_tensors()):
            raise UsageError("the optimizer has state for the whole model before its first step; with --pipeline, use one such as AdamW")
        model, plan, index = self.model, self._plan, self._mates.index
        initial, self.device = initial_values_of(model), self._moves.device_of(model)
        self.exporter, self.signature = Exporter(model, self.processors), initial.signature()
        self._moves.finish([model])
        optimized = self._optimized()
        self._trained = [parameter for parameter in model.parameters() if id(parameter) in optimized]
        if plan is None:
            for parameter in model.parameters():
                replace_data(parameter, constant_like(parameter, 0.01, self.device))
            return
        users = plan.users(model)
        self.owners = {name: stages[0] for name, stages in users.items()}
        self._names = {parameter: name for name, parameter in model.named_parameters()}
        for parameter, name in self._names.items():
            if index in (users[name][:1] if parameter.requires_grad else users[name]):
                replace_data(parameter, initial.read(name).to(self.device))
        self.calls = StagedCalls(model, plan, self._mates, self.link, self.device)
        self._foreign = {id(parameter) for parameter, name in self._names.items() if self.owners[name] != index}
        self._absent = {parameter.requires_grad_(False) for parameter, name in self._names.items() if index not in users[name]}
        torch.nn.utils.clip_grad._get_total_norm = torch.nn.utils.get_total_norm = self._total_norm

    def pretrained(self) -> Pretrained:
        return Pretrained(self.model, self._trained, self.processors)

    def share_state_dict(self) -> None:
        """From now on, the model's `state_dict` has the tensors of all stages, which must therefore all call it."""
        for layer in self.model.modules():
            layer.register_state_dict_post_hook(lambda *arguments: self._gather_state(*arguments))
            layer.register_load_state_dict_pre_hook(self._keep_placeholders)

    def blocks_for(self, name: str, receivers: Sequence[int]) -> Iterator[torch.Tensor]:
        """Sends a parameter from its owner to some stages, which get its values in order. All stages must run this to its end."""
        owner, parameter = self.owners[name], self.model.get_parameter(name)
        try:
            if owner == self._mates.index:
                for stage in sorted(set(receivers) - {owner}):
                    self.link.stream(stage, parameter)
                yield parameter.detach()
            elif self._mates.index in receivers:
                yield from (values for _, values in self.link.streamed(owner))
        except AbortedError:
            raise MateLostError from None

    def _whole(self, parameter: nn.Parameter) -> torch.Tensor:
        """Another stage's parameter is mapped from a file, so that the kernel can drop its pages when memory is short."""
        blocks = self.blocks_for(self._names[parameter], range(self._mates.count))
        if id(parameter) not in self._foreign:
            (own,) = blocks
            return own
        with tempfile.TemporaryFile(dir=self._scratch) as file:
            values = torch.from_file(f"/proc/self/fd/{file.fileno()}", shared=True, size=parameter.numel(), dtype=parameter.dtype)
        filled = 0
        for block in blocks:
            values[filled : filled + len(block)] = block
            filled += len(block)
        return values.view(parameter.shape)

    def _gather_state(self, layer: nn.Module, state: dict[str, Any], prefix: str, _metadata: Any) -> None:
        if self._gathered[0] is not state:
            self._gathered = (state, {})
        # Tied weights stay one tensor.
        known = self._gathered[1]
        for key, parameter in layer._parameters.items():
            if parameter in self._names and prefix + key in state and state[prefix + key] is not parameter:
                state[prefix + key] = known[parameter] = known[parameter] if parameter in known else self._whole(parameter)

    def _keep_placeholders(self, layer: nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
        for key, parameter in layer._parameters.items():
            if parameter in self._absent and getattr(state.get(prefix + key), "shape", None) == parameter.shape:
                state[prefix + key] = parameter

    def _total_norm(
        self, tensors: torch.Tensor | Iterable[torch.Tensor], norm_type: float = 2, error_if_nonfinite: bool = False, foreach: Any = None
    ) -> torch.Tensor:
        """Replaces PyTorch's function behind `clip_grad_norm_`. It cannot ask the other stages, because a step must survive their loss."""
        tensors = [tensors] if isinstance(tensors, torch.Tensor) else list(tensors)
        given, own = {id(tensor) for tensor in tensors}, {id(gradient) for gradient in self._gradients()}
        if given and given.isdisjoint(own):
            return _own_total_norm(tensors, norm_type, error_if_nonfinite, foreach)
        factor = None if self.norms is None or given != own or float(norm_type) != 2 else self._factor_of(tensors, *self.norms)
        if self.norms is None or factor is None:
            raise UsageError(
                "with --pipeline, clip_grad_norm_ works only with the 2-norm of all parameters, after the loop over a step's micro-batches "
                "and before any other change to the gradients than unscale_()"
            )
        return _own_total_norm(torch.tensor(factor * self.norms[0], device=self.device), 2, error_if_nonfinite)

    def _factor_of(self, gradients: list[torch.Tensor], whole_norm: float, own_norm: float) -> float | None:
        """Returns what the script has multiplied the gradients by, if that is one of the factors that all stages know."""
        if own_norm == 0 or not math.isfinite(whole_norm):
            return 1
        ratio = math.sqrt(sum_of_squares(gradients)) / own_norm
        tolerance = 1e-4 if all(gradient.dtype == torch.float32 for gradient in gradients) else 2e-2
        return next((factor for factor in (1, 1 / self.loss_scale()) if math.isclose(ratio, factor, rel_tol=tolerance)), None)

    def try_stage(self, parameters: list[nn.Parameter], measure: Callable[[], Message]) -> Message:
        """Calls `measure` while the optimizers have state for these parameters alone. It holds only one of them at a time."""
        for parameter in parameters:
            constant = parameter.detach()
            parameter.data = torch.zeros(parameter.shape, dtype=parameter.dtype, device=self.device)
            parameter.grad = torch.ones_like(parameter)
            for optimizer in self.optimizers:
                optimizer.step()
                for tensor in tensors_in(optimizer.state.get(parameter, {})):
                    tensor.data = constant_like(tensor, 0, tensor.device)
            parameter.grad, parameter.data = None, constant
        measured = measure()
        for optimizer in self.optimizers:
            optimizer.state.clear()
        return measured
