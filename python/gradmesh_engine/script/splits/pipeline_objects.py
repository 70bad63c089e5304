"""Cuts the model that a script has attached into stages, so that the script's own code still works on it.

The parameters of other stages remain in the model and the optimizer as frozen placeholders that take no memory.
"""

import contextlib
import math
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import nn

from ...compat.torch import own_parameters
from ...compat.torch_tensors import get_total_norm, replacing_total_norm
from ...data.batches import tensors_in
from ...errors import AbortedError, PeerLostError, UsageError
from ...model.tensors import Slot
from ...parts.building import InitialValues, initial_values_of
from ...parts.calls import constant_like
from ...parts.cuts import Plan, holders_of, plan_stages
from ...parts.deferred import replace_data
from ...parts.export import Exporter
from ...parts.link import Link
from ...parts.split import Peers, sum_of_squares
from .pipeline_calls import PipelineCalls
from .placement import DeferredMoves


@dataclass
class _Norms:
    """The 2-norms of a step's gradients as the script got them, and the factor by which its loss scaler divides them."""

    whole: float
    own: float
    loss_scale: float


class PipelineObjects:
    """A script's module and optimizers under `--pipeline`. The constructor keeps one stage of them, and needs no other part.

    Args:
        model: The module to cut.
        modules: All attached modules, of which only `model` may have parameters.
        optimizers: The attached optimizers.
        processors: The tokenizers and processors to save with the model.
        peers: The other stages.
        moves: The moves to devices that the script has asked for.
        scratch: A folder for temporary files.
        plan: The stages. Without it, all parameters become constants, with which `plan_stages` can trace the model.
    """

    def __init__(
        self,
        model: nn.Module,
        modules: Sequence[nn.Module],
        optimizers: Sequence[torch.optim.Optimizer],
        processors: Sequence[Any],
        peers: Peers,
        moves: DeferredMoves,
        scratch: str,
        plan: Plan | None,
    ) -> None:
        if sum(next(module.parameters(), None) is not None for module in modules) > 1:
            raise UsageError("--pipeline cuts one module into stages, but the script attaches several with parameters; use --shard")
        if any(tensor.ndim > 0 for optimizer in optimizers for tensor in tensors_in(optimizer.state)):
            raise UsageError("the optimizer has state for the whole model before its first step; with --pipeline, use one such as AdamW")
        self._model, self._optimizers, self._peers, self._scratch = model, optimizers, peers, scratch
        self._exporter = Exporter(model, processors)
        self.device = moves.device_of(model)
        moves.finish([model])
        initial = initial_values_of(model)
        self.signature = initial.signature()
        self.warnings = initial.warnings("the function of gradmesh.build()")
        self.link = Link(peers, self.device)
        self._names = {parameter: name for name, parameter in model.named_parameters()}
        optimized = {parameter for optimizer in optimizers for group in optimizer.param_groups for parameter in group["params"]}
        # The trained parameters of all stages.
        self.trained = [parameter for parameter in model.parameters() if parameter in optimized and parameter.requires_grad]
        # The stages that use each parameter and buffer. The first one owns it.
        self._users: dict[str, list[int]] = {}
        # The parameters that other stages own.
        self.foreign: set[nn.Parameter] = set()
        self._norms: _Norms | None = None
        self._gathered: tuple[Any, dict[nn.Parameter, torch.Tensor]] = (None, {})
        # A script may use its model until its process ends, so only tests close these.
        self.patches = contextlib.ExitStack()
        if plan is None:
            for parameter in model.parameters():
                replace_data(parameter, constant_like(parameter, 0.01, self.device))
        else:
            self._keep_stage(plan, initial)

    def _keep_stage(self, plan: Plan, initial: InitialValues) -> None:
        index = self._peers.index
        self._users = plan.users(self._model)
        for parameter, name in self._names.items():
            if index in holders_of(parameter, self._users[name]):
                replace_data(parameter, initial.read(name).to(self.device))
        self.calls = PipelineCalls(self._model, plan, self._peers, self.link, self.device)
        for parameter, name in self._names.items():
            if self._users[name][0] != index:
                self.foreign.add(parameter)
            if index not in self._users[name]:
                parameter.requires_grad_(False)
        self.patches.enter_context(replacing_total_norm(self._total_norm))

    # Steps

    def merge_buffers(self, slots: Sequence[Slot], before: torch.Tensor, values: torch.Tensor, rate: float) -> torch.Tensor:
        """Returns the buffers as the stages that change them have them. All stages must call it after a step's last micro-batch.

        Args:
            slots: The places of the buffers in `values`.
            before: The buffers at the start of the step, in a flat float32 array on the host.
            values: This stage's buffers now.
            rate: This stage's learning rate, which must equal that of the others.
        """
        with self.link.waiting():
            received = self._peers.all_gather(torch.cat([torch.tensor([rate]), values]))
        rates, buffers = received[:, 0], received[:, 1:]
        if not torch.allclose(rates, rates[0], atol=0):
            raise UsageError(
                "the stages have different learning rates; with --pipeline, only the last one sees the loss of a micro-batch, "
                "so give the scheduler step.loss or a validation score"
            )
        merged = before.clone()
        for slot in slots:
            # Only layers that the trace has not seen change on several stages, and then the last one has had real inputs.
            for stage in self._users.get(slot.name, [0]):
                if not torch.equal(slot.view(buffers[stage]), slot.view(before)):
                    slot.view(merged).copy_(slot.view(buffers[stage]))
        return merged

    def begin_step(self) -> None:
        self._norms = None

    def begin_update(self, whole_norm: float, own_norm: float, loss_scale: float) -> None:
        """Takes the 2-norms of the mean gradients of the whole model and of this stage, which the script has just been given."""
        self._norms = _Norms(whole_norm, own_norm, loss_scale)
        self.calls.tied.lent_for = None
        if math.isnan(whole_norm):
            # A loss scaler must skip the step on all stages.
            for parameter in self._own_trained():
                parameter.grad = torch.full_like(parameter, math.nan)

    def _own_trained(self) -> list[nn.Parameter]:
        return [parameter for parameter in self.trained if parameter not in self.foreign]

    def _total_norm(
        self, tensors: torch.Tensor | Iterable[torch.Tensor], norm_type: float = 2, error_if_nonfinite: bool = False, foreach: Any = None
    ) -> torch.Tensor:
        """Replaces PyTorch's function behind `clip_grad_norm_`. It cannot ask the other stages, because a step must survive their loss."""
        tensors = [tensors] if isinstance(tensors, torch.Tensor) else list(tensors)
        given = set(tensors)
        own = {parameter.grad for parameter in self._own_trained() if parameter.grad is not None}
        if given and given.isdisjoint(own):
            return get_total_norm(tensors, norm_type, error_if_nonfinite, foreach)
        if self._norms is not None and given == own and float(norm_type) == 2:
            factor = _factor_of(tensors, self._norms)
            if factor is not None:
                return get_total_norm(torch.tensor(factor * self._norms.whole, device=self.device), 2, error_if_nonfinite)
        raise UsageError(
            "with --pipeline, clip_grad_norm_ works only with the 2-norm of all parameters, after the loop over a step's micro-batches "
            "and before any other change to the gradients than unscale_()"
        )

    # The whole model

    def share_state_dict(self) -> None:
        """From now on, the model's `state_dict` has the tensors of all stages, which must therefore all call it."""
        for layer in self._model.modules():
            # PyTorch sets an attribute on this hook, which a method does not allow.
            layer.register_state_dict_post_hook(lambda *arguments: self._gather_state(*arguments))
            layer.register_load_state_dict_pre_hook(self._keep_placeholders)

    def save_result(self, path: str, metadata: dict[str, str]) -> list[str]:
        """Writes the model, and returns the names of the further files next to it. All stages must call it, and the first one writes."""
        buffers = dict(self._model.named_buffers())

        def blocks(name: str) -> Iterable[torch.Tensor]:
            if name in buffers:
                return [buffers[name]]
            return self._blocks_for(name, receivers=[0])

        if self._peers.index == 0:
            return self._exporter.write(path, metadata, blocks)
        for name in self._exporter.names:
            list(blocks(name))
        return []

    def _blocks_for(self, name: str, receivers: Sequence[int]) -> Iterator[torch.Tensor]:
        """Sends a parameter from its owner to some stages, which get its values in order. All stages must run this to its end."""
        owner, parameter = self._users[name][0], self._model.get_parameter(name)
        try:
            if owner == self._peers.index:
                for stage in sorted(set(receivers) - {owner}):
                    self.link.stream(stage, parameter)
                yield parameter.detach()
            elif self._peers.index in receivers:
                yield from (values for _, values in self.link.streamed(owner))
        except AbortedError:
            raise PeerLostError from None

    def _whole(self, parameter: nn.Parameter) -> torch.Tensor:
        """Another stage's parameter is mapped from a file, so that the kernel can drop its pages when memory is short."""
        blocks = self._blocks_for(self._names[parameter], range(self._peers.count))
        if parameter not in self.foreign:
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
        for key, parameter in own_parameters(layer).items():
            # With `keep_vars`, the caller wants the parameters themselves.
            if parameter is None or parameter not in self._names or state.get(prefix + key, parameter) is parameter:
                continue
            if parameter not in known:
                known[parameter] = self._whole(parameter)
            state[prefix + key] = known[parameter]

    def _keep_placeholders(self, layer: nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
        for key, parameter in own_parameters(layer).items():
            if parameter is None or parameter not in self._names:
                continue
            is_absent = self._peers.index not in self._users[self._names[parameter]]
            if is_absent and getattr(state.get(prefix + key), "shape", None) == parameter.shape:
                state[prefix + key] = parameter

    # Planning, for an object without a plan

    def plan_stages(self, run: Callable[[], object], cuts: Sequence[str], memory: Sequence[float]) -> Plan:
        """Chooses the stages from one call of the model, which `run` makes, and adds to `warnings`."""
        optimized = [self._names[parameter] for parameter in self.trained]
        plan = plan_stages(self._model, run, self._peers.count, cuts, memory, optimized)
        self.warnings += plan.warnings(self._model, memory)
        # The script decides how batches are divided.
        return replace(plan, divides=True)


def _factor_of(gradients: list[torch.Tensor], norms: _Norms) -> float | None:
    """Returns what the script has multiplied the gradients by, if that is one of the factors that all stages know."""
    if norms.own == 0 or not math.isfinite(norms.whole):
        return 1
    ratio = math.sqrt(sum_of_squares(gradients)) / norms.own
    is_float32 = all(gradient.dtype == torch.float32 for gradient in gradients)
    for factor in (1, 1 / norms.loss_scale):
        if math.isclose(ratio, factor, rel_tol=1e-4 if is_float32 else 2e-2):
            return factor
    return None
