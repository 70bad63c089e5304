"""Optimizers on flat arrays. All their state is in a flat array too, so that checkpoints and joining trainers receive it."""

import copy
import threading
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from ..data.batches import tensors_in
from ..errors import UsageError
from ..model.quantized import is_wrapper, take_apart
from ..model.tensors import Parameters, Slot
from ..node.program import Program
from ..node.protocol import Usage
from ..node.replies import StateTensor
from ..node.settings import OptimizerSpec, Settings
from ..user_functions import signature_of
from .findings import Findings
from .scheduler import FileScheduler, find_scheduler

USAGE = "def optimizer(model, lr), which returns a torch.optim.Optimizer and gets --lr as lr"


@dataclass
class Update:
    """The arguments of an optimizer step, besides the arrays."""

    rate: float
    # The factor that turns the summed gradients into those of the batch's loss.
    scale: float
    # The steps and the whole epochs before this step.
    step: int = 0
    epoch: int = 0
    # For each parameter, whether it is `unused` in this step, and how many earlier steps it has `missed`. None means neither for all.
    usage: list[Usage] | None = None
    # For a part of a model: the norm of the whole model's summed gradients.
    norm: float | None = None


def mean_gradients(gradients: torch.Tensor, update: Update, clip_norm: float | None, out: torch.Tensor | None = None) -> torch.Tensor:
    mean = torch.mul(gradients, update.scale, out=out)
    if clip_norm is not None and update.norm is not None:
        mean.mul_(clip_norm / max(clip_norm, update.norm * update.scale))
    elif clip_norm is not None:
        mean.mul_((clip_norm / torch.linalg.vector_norm(mean)).clamp(max=1))
    return mean


class JobOptimizer:
    """The job's SGD, Adam or AdamW for a device. The formulas and the state are those of the host, so CPUs and GPUs can share a job."""

    def __init__(self, spec: OptimizerSpec, slots: list[Slot]) -> None:
        self._spec, self._slots = spec, slots

    def apply(self, weights: torch.Tensor, gradients: torch.Tensor, state: torch.Tensor, update: Update) -> None:
        gradients = mean_gradients(gradients, update, self._spec.get("clipNorm"))
        step = 0
        if self._spec["name"] != "sgd":
            step = min(round(state[-1].item()) + 1, 2**24)
            state[-1] = step
            state = state[:-1]
        if len(weights) == 0:
            return
        moments = state.view(len(state) // len(weights), len(weights))
        parts = [(slice(None), 0)]
        if update.usage is not None:
            pairs = zip(self._slots, update.usage, strict=True)
            parts = [(slice(slot.offset, slot.end), usage["missed"]) for slot, usage in pairs if not usage["unused"]]
        for part, missed in parts:
            self._apply(weights[part], gradients[part], moments[:, part], update.rate, max(1, step - missed))

    def _apply(self, weights: torch.Tensor, gradients: torch.Tensor, moments: torch.Tensor, rate: float, step: int) -> None:
        spec = self._spec
        decay = spec.get("weightDecay", 0)
        if decay and spec["name"] != "adamw":
            gradients.add_(weights, alpha=decay)
        if spec.get("l1"):
            gradients.add_(weights.sign(), alpha=spec["l1"])
        if decay and spec["name"] == "adamw":
            weights.mul_(1 - rate * decay)
        if spec["name"] == "sgd":
            self._sgd(weights, gradients, moments, rate)
        else:
            self._adam(weights, gradients, moments, rate, step)

    def _sgd(self, weights: torch.Tensor, gradients: torch.Tensor, moments: torch.Tensor, rate: float) -> None:
        if momentum := self._spec.get("momentum", 0):
            if self._spec.get("form") == "caffe":
                gradients, rate = gradients.mul_(rate), 1
            velocity = moments[0].mul_(momentum).add_(gradients)
            gradients = gradients.add_(velocity, alpha=momentum) if self._spec.get("nesterov") else velocity
        weights.sub_(gradients, alpha=rate)

    def _adam(self, weights: torch.Tensor, gradients: torch.Tensor, moments: torch.Tensor, rate: float, step: int) -> None:
        beta1, beta2, epsilon = self._spec.get("beta1", 0.9), self._spec.get("beta2", 0.999), self._spec.get("epsilon", 1e-8)
        mean, square = moments
        mean.lerp_(gradients, 1 - beta1)
        square.mul_(beta2).addcmul_(gradients, gradients, value=1 - beta2)
        root = (1 - beta2**step) ** 0.5
        divisor = torch.sqrt(square, out=gradients).add_(epsilon if self._spec.get("form") == "caffe" else epsilon * root)
        weights.addcdiv_(mean, divisor, value=-rate * root / (1 - beta1**step))


@dataclass
class _Entry:
    """One value of `optimizer.state[parameter]`."""

    parameter: nn.Parameter
    slot: Slot
    # The type of a value that is a Python number.
    number: type | None
    dtype: torch.dtype
    device: torch.device
    # For one of the tensors inside a quantized state: that state. The slot's name is then its key, a dot and the attribute.
    wrapper: torch.Tensor | None = None

    def put(self, state: dict[str, Any], value: Any) -> None:
        if self.wrapper is None:
            state[self.slot.name] = value
            return
        key, _, attribute = self.slot.name.rpartition(".")
        setattr(self.wrapper, attribute, value)
        state[key] = self.wrapper


class FileOptimizer:
    """The optimizer that the model's file defines.

    It works on stand-ins for the module's parameters, because a strategy may update the parameters while the module computes with a copy.
    The state begins with a flag that says whether a step has been taken, because a `torch.optim` state need not start as zeros. The scalars
    follow, and then the other tensors.

    Args:
        is_resident: Whether `apply` gets gradients that nobody else reads, so that it may change them.
    """

    def __init__(
        self, program: Program, model: nn.Module, parameters: Parameters, settings: Settings, device: torch.device, is_resident: bool
    ) -> None:
        make, lr = program.value("optimizer"), settings.lr
        try:
            signature_of(make).bind(model, lr)
        except TypeError:
            raise UsageError(f"optimizer() must take two arguments; define it as {USAGE}") from None
        optimizer, self._returned_scheduler = _as_pair(make(model, lr))
        self._optimizer = optimizer
        if not isinstance(optimizer, torch.optim.Optimizer):
            raise UsageError(f"optimizer() returned a value of type {type(optimizer).__name__}; define it as {USAGE}")
        self.name = type(optimizer).__name__
        self._program, self._slots = program, parameters.slots
        self._clip_norm = settings.optimizer.get("clipNorm")
        self.scheduler: FileScheduler | None = None
        # The trainer asks for the rate in another thread than the one that updates on a device.
        self._lock = threading.Lock()
        self._rates = [group["lr"] for group in optimizer.param_groups]
        self._gradients = torch.zeros(parameters.total, device=device)
        self._stand_ins: list[tuple[nn.Parameter, Slot, torch.Tensor]] = []
        self._initial: list[dict[str, Any]] = []
        slots = {id(slot.tensor): slot for slot in parameters.slots}
        known = {id(parameter) for parameter in model.parameters()}
        split = None if settings.split is None else settings.split["split"]
        if split is not None and any(tensor.ndim > 0 for tensor in tensors_in(optimizer.state)):
            raise UsageError(f"{self.name} creates its state for whole parameters, so it cannot train a split model; use another optimizer")
        for group in optimizer.param_groups:
            trained = [parameter for parameter in group["params"] if parameter.requires_grad]
            if any(id(parameter) not in known for parameter in trained):
                raise UsageError("the optimizer has a parameter that is not part of the module; make it an attribute of the module")
            group["params"] = []
            # A part of a model has slots only for its own pieces.
            for parameter, slot in [(parameter, slots[id(parameter)]) for parameter in trained if id(parameter) in slots]:
                values = parameter.detach().to(device, torch.float32, copy=True) if split is None else torch.ones(slot.shape, device=device)
                stand_in = nn.Parameter(values)
                group["params"].append(stand_in)
                self._stand_ins.append((stand_in, slot, slot.view(self._gradients)))
                self._initial.append(optimizer.state.get(parameter, {}))
        self._trained = {stand_in for stand_in, _, _ in self._stand_ins}
        self.unused = [slot.name for slot in slots.values() if all(slot is not other for _, other, _ in self._stand_ins)]
        self._weights: torch.Tensor | None = None
        self._views: tuple[int, torch.Tensor, list[torch.Tensor]] | None = None
        if split == "shard":
            _check_elementwise(optimizer, device)
        # Optimizers create their state in the first step.
        optimizer.state = defaultdict(dict)
        self._reset(self._trained)
        self._step(self._trained)
        self._entries = self._find_entries()
        self._scalars = 1 + sum(len(entry.slot.shape) == 0 for entry in self._entries)
        self.size = self._entries[-1].slot.end if self._entries else 1
        # Fused optimizers count their steps on the GPU.
        scalars = [entry for entry in self._entries if not entry.slot.shape]
        self._counts_on_device = bool(scalars) and all(entry.device.type != "cpu" and entry.dtype == torch.float32 for entry in scalars)
        # Their own first step would create a second copy of their state, which starts as zeros.
        self._starts_from_zeros = type(optimizer) in (torch.optim.Adam, torch.optim.AdamW) and not any(self._initial)
        optimizer.state.clear()
        for stand_in, slot, _ in self._stand_ins:
            stand_in.grad, stand_in.data = None, stand_in.new_zeros(()).expand(slot.shape)
        self._is_resident = is_resident
        if is_resident:
            self._use_gradients(self._gradients.new_zeros(()).expand(parameters.total))

    def _use_gradients(self, gradients: torch.Tensor) -> None:
        self._gradients = gradients
        self._stand_ins = [(stand_in, slot, slot.view(gradients)) for stand_in, slot, _ in self._stand_ins]

    def describe_state(self) -> list[StateTensor]:
        """Lists the tensors in the flat state, by their keys and the names of their parameters."""
        names = {stand_in: slot.name for stand_in, slot, _ in self._stand_ins}
        return [StateTensor(key="started", shape=[], offset=0)] + [
            StateTensor(key=entry.slot.name, parameter=names[entry.parameter], shape=list(entry.slot.shape), offset=entry.slot.offset)
            for entry in self._entries
        ]

    def use_scheduler(self, findings: Findings) -> None:
        self.scheduler = find_scheduler(self._program, self._optimizer, self._returned_scheduler, findings)

    def fixed_rates(self, model: nn.Module, lr: float) -> str | None:
        """Lists the learning rates if they are neither the job's nor derived from it. A second optimizer with another `lr` shows that."""
        if lr in self._rates:
            return None
        other, _ = _as_pair(self._program.value("optimizer")(model, lr / 2))
        if [group["lr"] for group in other.param_groups] != self._rates:
            return None
        return ", ".join(dict.fromkeys("a rate of its own" if rate is None else f"{float(rate):g}" for rate in self._rates))

    def rate(self, step: int, epoch: int) -> float | None:
        """Returns the highest rate of any group before the job's schedule scales it, or None if the optimizer chooses its own."""
        with self._lock:
            return self._seek(step, epoch)

    def _seek(self, step: int, epoch: int) -> float | None:
        groups = self._optimizer.param_groups
        if self.scheduler is not None:
            self.scheduler.seek(step, epoch)
        else:
            for group, rate in zip(groups, self._rates, strict=True):
                group["lr"] = rate
        return max((float(group["lr"]) for group in groups if group["lr"] is not None), default=None)

    def apply(self, weights: torch.Tensor, gradients: torch.Tensor, state: torch.Tensor, update: Update) -> None:
        """The group with the highest rate gets that of `update`, and the others keep their proportion to it."""
        with self._lock:
            highest = self._seek(update.step, update.epoch)
            for group in self._optimizer.param_groups:
                if highest and group["lr"] is not None:
                    group["lr"] = group["lr"] * (update.rate / highest)
            self._apply(weights, gradients, state, update)

    def _apply(self, weights: torch.Tensor, gradients: torch.Tensor, state: torch.Tensor, update: Update) -> None:
        if self._weights is None or self._weights.data_ptr() != weights.data_ptr():
            self._weights = weights
            for stand_in, slot, _ in self._stand_ins:
                stand_in.data = slot.view(weights)
        if self._is_resident and self._gradients.data_ptr() != gradients.data_ptr():
            self._use_gradients(gradients)
        mean_gradients(gradients, update, self._clip_norm, out=self._gradients)
        scalars, views = self._views_of(state)
        # PyTorch keeps step counts on the host, and one copy for all of them is much faster than one for each.
        scalars.copy_(state[: len(scalars)])
        used, fresh = self._trained, set()
        if update.usage is not None:
            usage = {slot.name: value for slot, value in zip(self._slots, update.usage, strict=True)}
            used = {stand_in for stand_in, slot, _ in self._stand_ins if not usage[slot.name]["unused"]}
            fresh = {stand_in for stand_in, slot, _ in self._stand_ins if stand_in in used and usage[slot.name]["missed"] > 0}
        entries = [(entry, view) for entry, view in zip(self._entries, views, strict=True) if entry.parameter in used]
        # A parameter that has missed every step so far has only zeros, and must start as in the first step.
        fresh -= {entry.parameter for entry, view in entries if entry.parameter in fresh and view.any()}
        fresh = fresh if scalars[0] > 0 else used
        if self._starts_from_zeros:
            for entry, view in entries:
                if entry.parameter in fresh:
                    view.zero_()
            fresh = set()
        self._reset(fresh)
        for entry, view in entries:
            if entry.parameter not in fresh:
                entry.put(self._optimizer.state[entry.parameter], _restored(entry, view))
        self._step(used)
        values = {(stand_in, key): value for stand_in in used for key, value, _ in _values_in(self._optimizer.state[stand_in])}
        if len(values) != len(entries):
            raise UsageError("the optimizer added to its state after the first step, so the state cannot be saved; use another optimizer")
        for entry, view in entries:
            value = values[entry.parameter, entry.slot.name]
            if value is not view:
                view.copy_(value if entry.number is None else torch.tensor(value))
        scalars[0] = 1
        state[: len(scalars)].copy_(scalars)

    def _views_of(self, state: torch.Tensor) -> tuple[torch.Tensor, list[torch.Tensor]]:
        if self._views is None or self._views[0] != state.data_ptr():
            scalars = torch.zeros(1 if self._counts_on_device else self._scalars)
            views = [entry.slot.view(state if entry.slot.shape or self._counts_on_device else scalars) for entry in self._entries]
            self._views = (state.data_ptr(), scalars, views)
        return self._views[1:]

    def _reset(self, stand_ins: set[nn.Parameter]) -> None:
        for (stand_in, _, _), initial in zip(self._stand_ins, self._initial, strict=True):
            if stand_in not in stand_ins:
                continue
            self._optimizer.state[stand_in] = {}
            for key, value in copy.deepcopy(initial).items():
                is_array = isinstance(value, torch.Tensor) and value.ndim > 0
                self._optimizer.state[stand_in][key] = value.to(stand_in.device) if is_array else value

    def _step(self, used: set[nn.Parameter]) -> None:
        def numbers() -> list[dict[str, float]]:
            return [{key: x for key, x in group.items() if isinstance(x, int | float)} for group in self._optimizer.param_groups]

        for stand_in, _, gradient in self._stand_ins:
            stand_in.grad = gradient if stand_in in used else None
        before = numbers()
        self._optimizer.step()
        if numbers() != before:
            raise UsageError("the optimizer keeps state in its param_groups, which cannot be saved or shared; use another optimizer")

    def _find_entries(self) -> list[_Entry]:
        entries = []
        for stand_in, _, _ in self._stand_ins:
            for key, value, wrapper in _values_in(self._optimizer.state[stand_in]):
                if not isinstance(value, torch.Tensor | int | float):
                    raise UsageError(f"the optimizer's state '{key}' is of type {type(value).__name__}; only tensors and numbers are saved")
                tensor = torch.as_tensor(value)
                number = None if isinstance(value, torch.Tensor) else type(value)
                entries.append(_Entry(stand_in, Slot(key, torch.empty(0), 0, tensor.shape), number, tensor.dtype, tensor.device, wrapper))
        entries.sort(key=lambda entry: len(entry.slot.shape) > 0)
        offset = 1
        for entry in entries:
            entry.slot.offset = offset
            offset = entry.slot.end
        return entries


def _values_in(state: dict[str, Any]) -> Iterator[tuple[str, Any, torch.Tensor | None]]:
    """Yields the keys and the values of a parameter's state, each with the wrapper that it is a part of."""
    for key, value in state.items():
        if isinstance(value, torch.Tensor) and is_wrapper(value):
            yield from ((f"{key}.{name}", inner, value) for name, inner in take_apart(value)["inner"].items())
        elif value is not None:
            yield key, value, None


def _check_elementwise(optimizer: torch.optim.Optimizer, device: torch.device) -> None:
    """Compares a few steps on a matrix with the same steps on its rows. It leaves the optimizer's state undefined."""
    values = torch.randn(4, 4, 3, generator=torch.Generator().manual_seed(0)).to(device)
    groups = optimizer.param_groups

    def trained(group: dict[str, Any], rows: int) -> torch.Tensor:
        pieces = [nn.Parameter(piece.clone()) for piece in values[0].split(rows)]
        optimizer.param_groups, optimizer.state = [group | {"params": pieces}], defaultdict(dict)
        for gradients in values[1:]:
            for piece, gradient in zip(pieces, gradients.split(rows), strict=True):
                piece.grad = gradient.clone()
            optimizer.step()
        return torch.cat(tuple(pieces)).detach() - values[0]

    for group in groups:
        # A scheduler may have set the rate to 0.
        group = group | {"lr": 0.1} if group.get("lr") is not None else group
        if not torch.allclose(trained(group, 4), trained(group, 1), rtol=1e-3, atol=1e-6):
            raise UsageError(
                f"{type(optimizer).__name__} looks at whole tensors, but --shard gives each trainer some of their rows; "
                "use an optimizer such as AdamW, or --pipeline"
            )
    optimizer.param_groups = groups


def _as_pair(made: Any) -> tuple[Any, Any]:
    """optimizer() may return a scheduler along with the optimizer."""
    return (made[0], made[1]) if isinstance(made, tuple | list) and len(made) == 2 else (made, None)


def _restored(entry: _Entry, view: torch.Tensor) -> Any:
    """Returns the view itself if it has the right type and device. Counts can be fractional after states have been averaged."""
    value = view if entry.dtype.is_floating_point else view.round()
    return value.to(entry.device, entry.dtype) if entry.number is None else entry.number(value.item())
