"""Presents a Keras model as a PyTorch module that takes the job's batches and returns logits."""

import math
from collections.abc import Sequence
from typing import Any

import keras
import torch
from torch import nn

from ..compat.keras import logits_of, producer_of, seed_states
from ..errors import UsageError, examples

_CLASS_LOSSES = ("softmax-ce", "soft-ce")
# Probabilities remain probabilities in these layers.
_NEUTRAL_LAYERS = ("Dropout", "Flatten", "Identity", "Reshape")
_TINY = torch.finfo(torch.float32).tiny


class _Layer(nn.Module):
    """Holds a layer's weights under plain names. Keras's own modules list each weight several times, and the seeds as well."""

    keras_layer: Any

    def __init__(self, layer: Any) -> None:
        super().__init__()
        # An ordinary assignment would make the layer a submodule.
        object.__setattr__(self, "keras_layer", layer)
        if isinstance(layer, keras.Model):
            for child in layer.layers:
                self.add_module(self._free_name(child.name), _Layer(child))
            return
        for weight in layer.weights:
            self.register_parameter(self._free_name(weight.path.rpartition(f"{layer.name}/")[2]), weight.value)

    def _free_name(self, wanted: str) -> str:
        name = wanted.replace(".", "_").replace("/", "_")
        while hasattr(self, name):
            name += "_"
        return name

    def register_forward_hook(self, hook: Any, **options: Any) -> Any:
        return self.keras_layer.register_forward_hook(hook, **options)


class KerasModule(_Layer):
    """The statistics of batch normalization are frozen parameters that `forward` changes, so the trainers share them."""

    def __init__(self, model: Any, loss: str | None, takes_probabilities: bool) -> None:
        """`loss` is the job's name for the loss, and `takes_probabilities` says whether the compiled one expects those."""
        super().__init__(model)
        self._loss = loss
        self._activation = _last_activation(model)
        self._has_probabilities = takes_probabilities or self._activation in ("softmax", "sigmoid")
        self._seeds = seed_states(model)

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return self._run([x])

    def _run(self, given: list[torch.Tensor]) -> dict[str, torch.Tensor]:
        """Returns the `logits` for the job, and the model's own `output` for its loss."""
        model = self.keras_layer
        inputs = [_arranged(x, wanted) for x, wanted in zip(given, model.inputs, strict=True)]
        with keras.device(str(given[0].device)):
            if self.training:
                # The runner seeds PyTorch for each batch. Drawing from it also makes the check of the loss use evaluation mode.
                values = torch.randint(2**30, (len(self._seeds) + 1,)).tolist()
                for seed, value in zip(self._seeds, values, strict=False):
                    seed.assign([value, 0])
            structure = model.input if isinstance(model, keras.Function) else inputs[0]
            (output,) = keras.tree.flatten(model(keras.tree.pack_sequence_as(structure, inputs), training=self.training))
        return {"logits": self._scores(output), "output": output}

    def _scores(self, output: torch.Tensor) -> torch.Tensor:
        is_classes = self._loss in _CLASS_LOSSES
        scores = output.float()
        if self._has_probabilities and (is_classes or self._loss == "bce"):
            logits = logits_of(output)
            if logits is not None and self._activation == ("softmax" if is_classes else "sigmoid"):
                scores = logits.float()
            else:
                scores = scores.clamp(min=_TINY).log() if is_classes else scores.logit(keras.config.epsilon())
        # The job expects the classes of an image's pixels on the second axis.
        return scores.movedim(-1, 1) if is_classes and scores.ndim > 3 else scores


class NamedInputsModule(KerasModule):
    """A model with several inputs, which the data must name as the model does."""

    def forward(self, *_unnamed: torch.Tensor, **inputs: torch.Tensor) -> dict[str, torch.Tensor]:
        names = [wanted.name for wanted in self.keras_layer.inputs]
        if missing := [name for name in names if name not in inputs]:
            raise UsageError(f"the data lacks the model's inputs {examples(missing)}; name each one as in --input {missing[0]}=COLUMN")
        return self._run([inputs[name] for name in names])


def _arranged(x: torch.Tensor, wanted: Any) -> torch.Tensor:
    """Gives a batch the shape of a model's input. The job's images have their channels first, and those of Keras usually last."""
    shape, sample = wanted.shape[1:], x.shape[1:]

    def fits(sizes: Sequence[int]) -> bool:
        return len(sizes) == len(shape) and all(size in (None, given) for size, given in zip(shape, sizes, strict=True))

    if fits(sample):
        return x
    if x.ndim > 3 and fits((*sample[1:], sample[0])):
        return x.movedim(1, -1)
    if fits((*sample, 1)):
        return x.unsqueeze(-1)
    if None not in shape and math.prod(shape) == math.prod(sample):
        own, other = ([size for size in sizes if size > 1] for sizes in (sample, shape))
        # Flattening an image with several channels would have to guess their order.
        if own == other or len(own) == 1 or (len(other) == 1 and len(own) == 2):
            return x.reshape(len(x), *shape)
    raise UsageError(
        f"the model's input '{wanted.name}' has the shape {list(shape)}, but the data's samples have {list(sample)}; change one of them"
    )


def _last_activation(layer: Any) -> str:
    """Returns the name of the function that computes a layer's output."""
    if isinstance(layer, keras.Model):
        layer = producer_of(layer.outputs[0])
        while type(layer).__name__ in _NEUTRAL_LAYERS or getattr(layer, "activation", None) is keras.activations.linear:
            if getattr(layer, "weights", None):
                break
            layer = producer_of(layer.input)
        return _last_activation(layer)
    if isinstance(layer, keras.layers.TimeDistributed):
        return _last_activation(layer.layer)
    return getattr(getattr(layer, "activation", None), "__name__", type(layer).__name__.lower())
