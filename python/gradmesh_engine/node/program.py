"""Imports the model's file and builds its module."""

import hashlib
import importlib.machinery
import importlib.util
import inspect
import os
import pickle
import random
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn

from ..errors import UsageError, examples

# Names that training scripts commonly define, each with the name that the engine reads instead.
_UNREAD_NAMES = {
    **dict.fromkeys(("batch_sampler", "train_sampler"), "sampler"),
    **dict.fromkeys(("collate_fn", "data_collator"), "collate"),
    **dict.fromkeys(("criterion", "loss_fn", "compute_loss"), "loss"),
    **dict.fromkeys(("eval_dataset", "val_dataset"), "test_dataset"),
}
_DATASET_NAMES = ("sampler", "collate", "test_collate", "test_dataset")


def seed_generators(*key: object, cuda: bool = False) -> None:
    """Seeds the global random number generators from a key. A single integer is used as it is, like `torch.manual_seed` would."""
    digest = int.from_bytes(hashlib.blake2b(repr(key).encode(), digest_size=8).digest(), "little")
    seed = key[0] if len(key) == 1 and isinstance(key[0], int) else digest
    torch.default_generator.manual_seed(seed)
    if cuda:
        torch.cuda.manual_seed(seed)
    random.seed(seed)
    if (numpy := sys.modules.get("numpy")) is not None:
        numpy.random.seed(seed % 2**32)


def generator_states() -> list[object]:
    """Returns a value that changes whenever one of the global generators is used."""
    return [torch.get_rng_state().tolist(), python_generator_states()]


def python_generator_states() -> object:
    """Like `generator_states`, for only those of Python and NumPy."""
    numpy = sys.modules.get("numpy")
    return random.getstate(), numpy and pickle.dumps(numpy.random.get_state(legacy=False))


class Program:
    """The model's file. It is imported as a module, so code under `if __name__ == "__main__"` does not run."""

    def __init__(self, folder: str, file: str, seed: int | str) -> None:
        self.folder = folder
        self.file = file
        self.seed = seed
        path = Path(folder, file)
        name = path.stem
        if re.search(rb"^\s*from\s+\.", path.read_bytes(), re.MULTILINE) or name in sys.modules:
            # Relative imports need a package, which the folder stands for.
            package = importlib.machinery.ModuleSpec("gradmesh_model", None, is_package=True)
            package.submodule_search_locations = [folder]
            sys.modules[package.name] = importlib.util.module_from_spec(package)
            name = f"{package.name}.{name}"
        sys.path.insert(0, folder)
        sys.argv = [os.fspath(path)]
        spec = importlib.util.spec_from_file_location(name, path)
        assert spec is not None and spec.loader is not None
        self._module = sys.modules[name] = importlib.util.module_from_spec(spec)
        seed_generators(seed)
        spec.loader.exec_module(self._module)

    def value(self, name: str) -> Any:
        return getattr(self._module, name, None)

    def defines(self, name: str) -> bool:
        """An imported module, such as torch.utils.data.sampler, is no definition."""
        return self.value(name) is not None and not inspect.ismodule(self.value(name))

    def patterns(self, name: str) -> list[str]:
        patterns = self.value(name) or []
        if not isinstance(patterns, list | tuple) or not all(isinstance(pattern, str) for pattern in patterns):
            raise UsageError(f'{name} in {self.file} must be a list of patterns, such as ["ema.*"], not {patterns!r:.100}')
        return list(patterns)

    def warnings(self, own_data: bool) -> list[str]:
        """Returns warnings about definitions that look as if they took part in training, but do not."""
        notes = [
            f"the job does not read '{name}' in {self.file}; it reads only '{read}'"
            for name, read in _UNREAD_NAMES.items()
            if self.defines(name) and not self.defines(read) and (own_data or read not in _DATASET_NAMES)
        ]
        if not own_data and self.defines("sampler"):
            notes.append(f"'sampler' in {self.file} is not used, because it applies to train_dataset and the job has --data")
        return notes

    def function(self, name: str, usage: str) -> Callable[..., Any] | None:
        """Returns an optional function of the file. `usage` shows how to define it."""
        found: Callable[..., Any] | None = self.value(name)
        if found is not None and not callable(found):
            raise UsageError(f"'{name}' in {self.file} is of type {type(found).__name__}; define it as {usage}, or rename it")
        return found

    def build(self, builder: str) -> nn.Module:
        usage = f"def {builder}(), which returns a torch.nn.Module"
        build = self.function(builder, usage)
        if build is None:
            raise UsageError(f"{self.file} has no function '{builder}'; add {usage}, or name another one as {self.file}:FUNCTION")
        seed_generators(self.seed)
        model = build if isinstance(build, nn.Module) else build()
        if not isinstance(model, nn.Module):
            raise UsageError(f"{builder}() in {self.file} returned a value of type {type(model).__name__}; return a torch.nn.Module")
        for name, tensor in [*model.named_parameters(), *model.named_buffers()]:
            if nn.parameter.is_lazy(tensor):
                raise UsageError(f"'{name}' belongs to a lazy module and has no shape yet; call the module on a sample in {builder}()")
        # Libraries return pretrained models in evaluation mode. Otherwise the modes stay, so that single layers can remain in that mode.
        if not model.training:
            model.train()
        return model


def matching_parameters(model: nn.Module, patterns: list[str], purpose: str) -> list[nn.Parameter]:
    """Returns the parameters whose names match. In a pattern, `*` matches any characters and `?` matches one."""
    named = dict(model.named_parameters(remove_duplicate=False))
    found = []
    for pattern in patterns:
        expression = re.escape(pattern).replace(r"\*", ".*").replace(r"\?", ".")
        matches = [parameter for name, parameter in named.items() if re.fullmatch(expression, name)]
        if not matches:
            raise UsageError(f"'{pattern}' matches no parameter {purpose}; the parameters are {examples(list(named))}")
        found += matches
    return found
