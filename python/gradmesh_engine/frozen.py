"""Notices changes to the state that the trainers neither share nor save in checkpoints, and that a restart would therefore reset."""

from collections.abc import Collection

import torch
from torch import nn

from .compat.torch import version_of
from .errors import UsageError, examples


class FrozenState:
    """Watches a module's frozen parameters, except those in `shared`, and the keys of its `state_dict`."""

    def __init__(self, model: nn.Module, shared: Collection[str] = ()) -> None:
        self._model = model
        self._parameters = {name: p for name, p in model.named_parameters() if not p.requires_grad and name not in shared}
        self._checksums = {name: _checksum(parameter) for name, parameter in self._parameters.items()}
        self._versions = {name: version_of(parameter) for name, parameter in self._parameters.items()}
        self._keys = set(model.state_dict())

    def written(self) -> list[str]:
        """Returns the parameters that were written to. This is fast, but misses what is written through `data`."""
        return [name for name, parameter in self._parameters.items() if version_of(parameter) != self._versions[name]]

    def changed(self) -> list[str]:
        """Returns the parameters that have other values. This reads all of them."""
        current = dict(self._model.named_parameters())
        return [name for name in self._parameters if name not in current or _checksum(current[name]) != self._checksums[name]]

    def check_quickly(self) -> None:
        if self.written():
            self.check()
            self._versions = {name: version_of(parameter) for name, parameter in self._parameters.items()}

    def check(self) -> None:
        self.check_keys()
        if names := self.changed():
            raise UsageError(
                f"the frozen parameters {examples(names)} have changed, which a restart would undo; change them only in forward(), "
                'and list them in the file, as in updated_parameters = ["ema.*"]'
            )

    def check_keys(self) -> None:
        if names := sorted(self._keys ^ set(self._model.state_dict())):
            raise UsageError(
                f"the module adds or removes {examples(names)} of its state_dict when it runs, so the trained model would not load into "
                "a new module; create such tensors in __init__, or register them with persistent=False"
            )


def _checksum(tensor: torch.Tensor) -> str:
    """The sum alone would miss the updates of a softmax layer, which add up to 0. It returns text, because NaN does not equal itself."""
    values = tensor.detach() if tensor.is_complex() else tensor.detach().double()
    return f"{values.sum().item()} {torch.linalg.vector_norm(values).item()}"
