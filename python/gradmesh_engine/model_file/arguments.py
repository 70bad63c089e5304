"""The tensors with which a module was called on its file's own dataset. A served module is called in the same way, without that dataset."""

import torch

from ..data.batches import Batch
from ..node.channel import shared_tensor
from ..node.protocol import BatchSpec, ModuleArgument


def describe_arguments(batch: Batch) -> list[ModuleArgument]:
    """Describes each argument of a batch. One that is not a tensor with a row per sample has only a name."""
    named = {f"input{i}": value for i, value in enumerate(batch.args)} | batch.kwargs
    arguments: list[ModuleArgument] = []
    for name, value in named.items():
        arguments.append({"name": name, "isKeyword": name in batch.kwargs})
        is_dense = isinstance(value, torch.Tensor) and value.layout == torch.strided and not value.is_complex()
        if is_dense and value.shape[:1] == (batch.count,):
            arguments[-1] |= {"dtype": str(value.dtype).removeprefix("torch."), "shape": list(value.shape[1:])}
    return arguments


def batch_of_arguments(request: BatchSpec, device: torch.device) -> Batch:
    """Returns the request's `inputs` in the order and with the types of its `arguments`."""
    batch = Batch(request["count"], [], {}, None)
    for argument in request["arguments"]:
        entry = request["inputs"][argument["name"]]
        values = shared_tensor(entry["place"], getattr(torch, entry["type"])).view(entry["shape"])
        tensor = values.to(device, getattr(torch, argument["dtype"]))
        if argument["isKeyword"]:
            batch.kwargs[argument["name"]] = tensor
        else:
            batch.args.append(tensor)
    return batch
