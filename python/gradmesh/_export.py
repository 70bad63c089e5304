"""Exports a PyTorch module to an ONNX file that trains as the module does."""

import contextlib
import importlib
import json
import os
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from gradmesh_engine.user_functions import signature_of

from ._errors import GradmeshWarning, InvalidParametersError

#: The key in the file's metadata under which gradmesh looks for the description of the module.
_RECORD_KEY = "gradmesh.module"


def export(model: Any, example: Any, path: str | os.PathLike[str], *, dynamic_length: bool = False) -> Path:
    """Writes a `torch.nn.Module` to an ONNX file for `mesh train --model`, and returns its path.

    Unlike a plain `torch.onnx.export`, this keeps batch normalization, dropout and every parameter under its name, and it records buffers,
    `requires_grad=False` and `padding_idx`. Each layer is trained in the mode that it is in now, so call `model.train()` first unless
    you want evaluation mode. The model is not changed. The file accepts any batch size. Weights of over 2 GiB are written next to it.
    A Hugging Face model is exported without its cache of keys and values.

    Args:
        model: The module. Its first result must be the scores, or the loss for `--loss output:NAME`.
        example: A batch for `forward`: a tensor, a tuple of tensors, or a dict of tensors by argument name. The batch is the first
            dimension of each.
        path: The file to write.
        dynamic_length: Whether the second dimension of the inputs is a sequence length that may vary too.

    Raises:
        InvalidParametersError: If the example is not made of tensors, or if neither of PyTorch's exporters can export the model.

    Example::

        gradmesh.export(model.train(), torch.randn(2, 3, 32, 32), "model.onnx")
    """
    torch = importlib.import_module("torch")
    named = isinstance(example, Mapping)
    tensors = list(example.values()) if named else list(example) if isinstance(example, tuple | list) else [example]
    if not tensors or not all(isinstance(tensor, torch.Tensor) and tensor.dim() > 0 for tensor in tensors):
        raise InvalidParametersError("the example must be a batch: a tensor, a tuple of tensors, or a dict of tensors by argument name")
    # PyTorch treats a size of 1 as a constant, and a tensor that is given twice as one input.
    tensors = [torch.cat([tensor, tensor]) if len(tensor) == 1 else tensor.clone() for tensor in tensors]
    arguments = [p.name for p in signature_of(model.forward).parameters.values() if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    names = list(example) if named else [*arguments, *(f"input_{i}" for i in range(len(arguments), len(tensors)))][: len(tensors)]
    inputs = dict(zip(names, tensors, strict=True))
    if named:
        # Both exporters number the inputs in the order of the signature.
        inputs = {name: inputs[name] for name in [*arguments, *names] if name in inputs}
    if not model.training:
        message = "the model is in evaluation mode, so it will train without dropout and batch statistics; call model.train() to use them"
        warnings.warn(message, GradmeshWarning, stacklevel=2)

    record = _describe(torch, model)
    # The newer exporter fails on updates of running statistics, and the older one would apply them to the model. The record has the modes.
    training = [layer for _, layer in _batch_norms(model) if layer.training]
    # A Hugging Face model would also return a cache of keys and values, which training does not use and the exporters cannot express.
    configs = [getattr(module, "config", None) for module in model.modules()]
    caching = [config for config in configs if getattr(config, "use_cache", None) is True]
    with _turned_off(training, "training"), _turned_off(caching, "use_cache"):
        _write(torch, model, inputs, named, str(path), dynamic_length)
    with open(path, "ab") as file:
        # A field that is appended to a Protocol Buffers message becomes part of it. Field 14 of a model is its metadata.
        file.write(_field(14, _field(1, _RECORD_KEY.encode()) + _field(2, json.dumps(record).encode())))
    return Path(path)


@contextlib.contextmanager
def _turned_off(owners: list[Any], attribute: str) -> Iterator[None]:
    try:
        for owner in owners:
            setattr(owner, attribute, False)
        yield
    finally:
        for owner in owners:
            setattr(owner, attribute, True)


@contextlib.contextmanager
def _taking_one_tuple(model: Any, inputs: dict[str, Any], named: bool) -> Iterator[None]:
    """Hides the signature of `forward`, which a wrapper would do only by renaming the parameters.

    The newer exporter cannot match sizes with `**kwargs`, and the older one turns the defaults of Hugging Face's models into inputs.
    """
    forward, is_own = model.forward, "forward" in vars(model)
    model.forward = lambda tensors: forward(**dict(zip(inputs, tensors, strict=True))) if named else forward(*tensors)
    try:
        yield
    finally:
        if is_own:
            model.forward = forward
        else:
            del model.forward


def _write(torch: Any, model: Any, inputs: dict[str, Any], named: bool, path: str, dynamic_length: bool) -> None:
    """Tries the newer exporter, which keeps `detach()`, and then the older one, which needs no onnxscript and handles recurrent layers."""
    axes = {name: {0: "batch", **({1: "length"} if dynamic_length and tensor.dim() > 1 else {})} for name, tensor in inputs.items()}
    args, kwargs = ((), inputs) if named else (tuple(inputs.values()), {})
    shapes: Any = axes if named else tuple(axes.values())
    takes_any = any(p.kind == p.VAR_KEYWORD for p in signature_of(model.forward).parameters.values())
    if takes_any:
        args, kwargs, shapes = (tuple(inputs.values()),), {}, (tuple(axes.values()),)
    newer = {"dynamo": True, "optimize": False, "external_data": False, "dynamic_shapes": shapes}
    older = {"dynamo": False, "do_constant_folding": False, "dynamic_axes": axes, "training": torch.onnx.TrainingMode.PRESERVE}
    errors = []
    for settings in (newer, older):
        try:
            with warnings.catch_warnings(), _taking_one_tuple(model, inputs, named) if takes_any else contextlib.nullcontext():
                # The exporters warn that a model in training mode is unusual.
                warnings.filterwarnings("ignore", message=".*training mode.*")
                torch.onnx.export(model, args, path, kwargs=kwargs, input_names=list(inputs), verbose=False, **settings)
            break
        except OSError:
            raise
        except Exception as error:
            errors.append(error)
    reasons = [_first_line(error) for error in errors]
    if len(errors) == 2:
        message = f"PyTorch cannot export the model: its newer exporter fails with '{reasons[0]}', and its older one with '{reasons[1]}'"
        raise InvalidParametersError(f"{message}; train it with --model FILE.py:FUNCTION instead") from errors[0]
    if errors:
        message = f"PyTorch's older exporter was used, which does not keep detach(), because the newer one failed: {reasons[0]}"
        warnings.warn(message, GradmeshWarning, stacklevel=3)


def _first_line(error: BaseException) -> str:
    """Returns the first line of the innermost cause, because the newer exporter wraps every error in the same text."""
    while error.__cause__ is not None:
        error = error.__cause__
    return (str(error).strip() or type(error).__name__).splitlines()[0][:200]


def _batch_norms(model: Any) -> list[tuple[str, Any]]:
    """Returns the batch normalization layers that have running statistics, each with the prefix of its tensors' names."""
    from gradmesh_engine.compat.torch import BatchNorm

    return [(prefix, layer) for prefix, layer in _modules(model) if isinstance(layer, BatchNorm) and layer.running_mean is not None]


def _modules(model: Any) -> list[tuple[str, Any]]:
    return [(f"{name}." if name else "", module) for name, module in model.named_modules(remove_duplicate=False)]


def _describe(torch: Any, model: Any) -> dict[str, Any]:
    """Lists what ONNX cannot express. A tied tensor is listed under all its names, because the exporter keeps any one of them."""
    parameters = list(model.named_parameters(remove_duplicate=False))
    names: dict[int, list[str]] = {}
    for name, parameter in parameters:
        names.setdefault(id(parameter), []).append(name)
    embeddings = [module for module in model.modules() if isinstance(module, torch.nn.Embedding) and module.padding_idx is not None]
    return {
        "version": 1,
        "frozen": [name for name, parameter in parameters if not parameter.requires_grad],
        "tied": [group for group in names.values() if len(group) > 1],
        "buffers": [name for name, _ in model.named_buffers(remove_duplicate=False)],
        "padding": {name: module.padding_idx for module in embeddings for name, parameter in parameters if parameter is module.weight},
        "fixedStatistics": [f"{prefix}running_mean" for prefix, layer in _batch_norms(model) if not layer.training],
    }


def _field(number: int, content: bytes) -> bytes:
    """Encodes a length-delimited field of a Protocol Buffers message. `number` must be below 16."""
    header, length = [number << 3 | 2], len(content)
    while length > 127:
        header.append(length & 127 | 128)
        length >>= 7
    return bytes([*header, length]) + content
