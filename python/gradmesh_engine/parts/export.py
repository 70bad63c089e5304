"""Writes the result of a job whose module is split, and holds at most one tensor at a time, or one layer if transformers converts it.

The files are those of any other job: `model.safetensors` with the whole `state_dict`, and the folder that pretrained.py describes.
"""

import copy
import json
import mmap
import os
import re
import struct
import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import torch
from torch import nn

from ..compat.transformers import in_published_format, save_custom_code, tie_patterns, unsaved_names
from ..errors import UsageError
from ..model.pretrained import Pretrained, is_adapted, is_transformers_model, save_model
from ..model.state_dict import header_of, stored_tensors, uncompiled
from ..node.channel import bytes_of
from .deferred import replace_data
from .recipes import File, FileRange, View

# Yields the values of a parameter or a buffer in order, in blocks of any shape.
Blocks = Callable[[str], Iterable[torch.Tensor]]

_BLOCK_BYTES = 2**24
# A Hugging Face model is cut into files of this size, or into larger ones if there would be too many for a job's result.
SHARD_BYTES = 4 * 10**9
_MAX_SHARDS = 40
_INDEX_FILE = "model.safetensors.index.json"


class Exporter:
    """Create it before the module is split or wrapped. It keeps a copy whose parameters are on the meta device."""

    def __init__(self, model: nn.Module, processors: Sequence[Any]) -> None:
        blanks: dict[int, Any] = {}
        for parameter in model.parameters():
            blank = torch.empty(parameter.shape, dtype=parameter.dtype, device="meta")
            blanks[id(parameter)] = nn.Parameter(blank, parameter.requires_grad)
        try:
            self._model = copy.deepcopy(model, blanks)
        except (TypeError, RuntimeError) as error:
            raise UsageError(f"a module can be split only if copy.deepcopy() works on it, which fails: {error}") from error
        self._processors = processors
        # With the larger types first, every tensor is aligned.
        tensors = {name: value for name, value in self._model.state_dict(keep_vars=True).items() if isinstance(value, torch.Tensor)}
        self._tensors = {name: tensors[name] for name in sorted(tensors, key=lambda name: -tensors[name].element_size())}
        # A tied tensor is known by its first name.
        self._names = {id(tensor): name for name, tensor in [*self._model.named_parameters(), *self._model.named_buffers()]}
        # The parameters and buffers that `write` asks for, in that order.
        self.names = list(dict.fromkeys(self._names[id(tensor)] for tensor in self._tensors.values() if id(tensor) in self._names))

    def from_checkpoint(
        self, paths: list[str], initial: Callable[[str], torch.Tensor], path: str, metadata: dict[str, str], prefix: str = ""
    ) -> list[str]:
        """Like `write`, with the tensors that the files of all parts have under a prefix, and the initial values of the others."""
        checkpoint = _Checkpoint(paths)
        return self.write(path, metadata, lambda name: checkpoint.blocks(prefix + name) if prefix + name in checkpoint else [initial(name)])

    def write(self, path: str, metadata: dict[str, str], blocks: Blocks) -> list[str]:
        """Writes the module's file, and returns the names of the further files next to it."""
        temporary = f"{path}.{os.getpid()}.tmp"
        positions: dict[int, int] = {}
        with open(temporary, "w+b") as file:
            file.write(header_of(self._tensors.items(), metadata))
            for key, tensor in self._tensors.items():
                start = file.tell()
                if id(tensor) in positions:
                    file.flush()
                    _copy_bytes(file, positions[id(tensor)], tensor.nbytes, file)
                    continue
                positions[id(tensor)] = start
                for block in blocks(self._names[id(tensor)]) if id(tensor) in self._names else [tensor]:
                    _write_values(block, tensor.dtype, file)
                assert file.tell() == start + tensor.nbytes, f"'{key}' has all of its values"
            _flush(file)
        os.replace(temporary, path)
        trained = [parameter for parameter in self._model.parameters() if parameter.requires_grad]
        with open(path, "rb") as file:
            result = _ResultFile(file, positions, {id(parameter) for parameter in trained})
            return Pretrained(self._model, trained, self._processors).save(os.path.dirname(path), metadata, result.save_model)


class _Checkpoint:
    """The files that training/checkpoint/part-files.ts writes. All their tensors are float32."""

    def __init__(self, paths: list[str]) -> None:
        # For each tensor and first row: the file, and the position and number of its bytes.
        self._pieces: dict[str, dict[int, tuple[str, int, int]]] = {}
        for path in paths:
            with open(path, "rb") as file:
                header = json.loads(file.read(struct.unpack("<Q", file.read(8))[0]))
            rows = json.loads(header["__metadata__"]["rows"])
            for name, stored in stored_tensors(path, path).items():
                row = rows[name]["row"] if name in rows else 0
                self._pieces.setdefault(name, {})[row] = (path, stored.position, stored.size)

    def __contains__(self, name: str) -> bool:
        return name in self._pieces

    def blocks(self, name: str) -> Iterator[torch.Tensor]:
        for _, (path, position, size) in sorted(self._pieces[name].items()):
            with open(path, "rb") as file:
                for block in _read_bytes(file, position, size):
                    yield torch.frombuffer(bytearray(block), dtype=torch.float32)


class _ResultFile:
    """Saves the Hugging Face models in a module from the file that has the module's `state_dict`."""

    def __init__(self, file: BinaryIO, positions: dict[int, int], trained: set[int]) -> None:
        self._file, self._positions, self._trained = file, positions, trained

    def save_model(self, model: Any, folder: str) -> None:
        if is_adapted(model) or not is_transformers_model(model):
            self._map_tensors(model)
            save_model(model, folder, self._trained)
        else:
            os.makedirs(folder, exist_ok=True)
            _save_configuration(model, folder)
            self._save_shards(model, folder)

    def _map_tensors(self, model: nn.Module) -> None:
        """The library picks the tensors to save, and only those are read. Nothing writes to them."""
        memory = mmap.mmap(self._file.fileno(), 0, access=mmap.ACCESS_READ)
        for tensor in [*model.parameters(), *model.buffers()]:
            if id(tensor) not in self._positions or tensor.numel() == 0:
                continue
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "The given buffer is not writable")
                values = torch.frombuffer(memory, dtype=tensor.dtype, count=tensor.numel(), offset=self._positions[id(tensor)])
            if isinstance(tensor, nn.Parameter):
                replace_data(tensor, values.view(tensor.shape))
            else:
                tensor.data = values.view(tensor.shape)

    def _save_shards(self, model: Any, folder: str) -> None:
        """The model's parameters are on the meta device, so converting them gives only the names and the shapes."""
        tensors = _saved_tensors(model)
        published = in_published_format(model, tensors)
        places = _create_shards(published, folder)
        for name, tensor in published.items():
            if id(tensor) in self._positions:
                with places[name].open() as file:
                    _copy_bytes(self._file, self._positions[id(tensor)], tensor.nbytes, file)
        for group in _conversion_groups(model, tensors, published):
            values = {name: self._read(tensor) for name, tensor in group.items()}
            for name, converted in in_published_format(model, values).items():
                with places[name].open() as file:
                    _write_values(converted, converted.dtype, file)
        for path in {place.path for place in places.values()}:
            with open(path, "r+b") as file:
                _flush(file)

    def _read(self, tensor: torch.Tensor) -> torch.Tensor:
        stored = FileRange(File(self._file.name), self._positions[id(tensor)], tensor.nbytes)
        return View.dense(stored, tensor.dtype, tuple(tensor.shape)).read()


@dataclass
class _Place:
    """Where a tensor's values belong."""

    path: str
    position: int

    def open(self) -> BinaryIO:
        file = open(self.path, "r+b")  # noqa: SIM115
        file.seek(self.position)
        return file


def _create_shards(tensors: dict[str, torch.Tensor], folder: str) -> dict[str, _Place]:
    """Writes the headers of a model's files and their index."""
    total = sum(tensor.nbytes for tensor in tensors.values())
    shards = _divide(tensors, max(SHARD_BYTES, total // _MAX_SHARDS))
    places = {}
    for number, shard in enumerate(shards, 1):
        path = Path(folder, f"model-{number:05d}-of-{len(shards):05d}.safetensors")
        position = path.write_bytes(header_of(shard.items(), {}))
        for name, tensor in shard.items():
            places[name] = _Place(str(path), position)
            position += tensor.nbytes
    weight_map = {name: os.path.basename(place.path) for name, place in places.items()}
    index = {"metadata": {"total_size": total}, "weight_map": weight_map}
    Path(folder, _INDEX_FILE).write_text(json.dumps(index, indent=2, sort_keys=True))
    return places


def _conversion_groups(model: Any, tensors: dict[str, torch.Tensor], published: dict[str, torch.Tensor]) -> list[dict[str, torch.Tensor]]:
    """Returns the tensors whose values transformers rearranges, such as experts, in groups that it can convert one at a time."""
    renamed = set(tensors.values()) & set(published.values())
    rearranged = {name: tensor for name, tensor in tensors.items() if tensor not in renamed}
    layers: dict[str, dict[str, torch.Tensor]] = {}
    for name, tensor in rearranged.items():
        layer = re.match(r".*?\.\d+\.", name)
        layers.setdefault(layer[0] if layer else "", {})[name] = tensor
    wanted = {name: tensor.shape for name, tensor in published.items() if tensor not in renamed}
    found = {name: tensor.shape for layer in layers.values() for name, tensor in in_published_format(model, layer).items()}
    return list(layers.values()) if found == wanted else [rearranged]


def _save_configuration(model: Any, folder: str) -> None:
    """Writes what `save_pretrained` writes besides the weights."""
    model.config.architectures = [type(model).__name__]
    model.config.dtype = model.dtype
    save_custom_code(model, folder)
    model.config.save_pretrained(folder)
    # from_pretrained would prefer a model.safetensors that an earlier job of the run has left in remote storage, where nothing is deleted.
    config = Path(folder, "config.json")
    config.write_text(json.dumps(json.loads(config.read_text()) | {"transformers_weights": _INDEX_FILE}, indent=2, sort_keys=True) + "\n")
    if model.can_generate():
        model.generation_config.save_pretrained(folder)


def _saved_tensors(model: nn.Module) -> dict[str, torch.Tensor]:
    """Leaves out the weights that `from_pretrained` ties again, because the model's class declares them as tied."""
    tensors = {uncompiled(name): tensor for name, tensor in model.state_dict(keep_vars=True).items()}
    for name in unsaved_names(model):
        tensors.pop(name, None)
    patterns = tie_patterns(model)
    uses = Counter(tensors.values())
    for name in sorted(tensors):
        if uses[tensors[name]] > 1 and any(re.search(pattern, name) for pattern in patterns):
            uses[tensors.pop(name)] -= 1
    return tensors


def _divide(tensors: dict[str, torch.Tensor], limit: int) -> list[dict[str, torch.Tensor]]:
    shards: list[dict[str, torch.Tensor]] = [{}]
    size = 0
    for name, tensor in sorted(tensors.items(), key=lambda item: -item[1].element_size()):
        if size > 0 and size + tensor.nbytes > limit:
            shards.append({})
            size = 0
        shards[-1][name] = tensor
        size += tensor.nbytes
    return shards


def _write_values(values: torch.Tensor, dtype: torch.dtype, file: BinaryIO) -> None:
    # A checkpoint stores integer buffers as floats, which averaging may have made fractional.
    is_count = values.is_floating_point() and not dtype.is_floating_point
    for block in values.detach().flatten().split(_BLOCK_BYTES // values.element_size()):
        file.write(bytes_of((block.round() if is_count else block).to(dtype)))


def _read_bytes(file: BinaryIO, position: int, size: int) -> Iterator[bytes]:
    for start in range(0, size, _BLOCK_BYTES):
        yield os.pread(file.fileno(), min(_BLOCK_BYTES, size - start), position + start)


def _copy_bytes(source: BinaryIO, position: int, size: int, target: BinaryIO) -> None:
    for block in _read_bytes(source, position, size):
        target.write(block)


def _flush(file: BinaryIO) -> None:
    file.flush()
    os.fsync(file.fileno())
