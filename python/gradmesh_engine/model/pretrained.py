"""Saves the models of transformers, PEFT, diffusers and sentence-transformers in a trained module as a folder that their library loads."""

import copy
import json
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.dlpack import from_dlpack

from ..compat.transformers import has_added_adapter, tie_patterns
from ..errors import UsageError, describe_error, examples
from .quantized import is_wrapper
from .state_dict import uncompiled

FOLDER = "pretrained"
# `OUTPUT_FILE` of training/engines/script/description.ts allows only these names.
_FILE_NAME = re.compile(r"pretrained(/\w[\w.-]{0,99}){1,4}", re.ASCII)
_MAX_FILES = 96
# The names under which a model's file, or the trained module, can hold what prepares the model's inputs.
PROCESSOR_NAMES = ("tokenizer", "processor")
_DESCRIPTION_KEY = "gradmesh.description"


def is_processor(value: Any) -> bool:
    """Whether a value is a tokenizer, an image processor or another object of Hugging Face that prepares inputs."""
    return hasattr(type(value), "save_pretrained") and not hasattr(type(value), "state_dict")


class Pretrained:
    """The outermost Hugging Face models that have trained parameters. A frozen one, such as a teacher, is not a result."""

    def __init__(self, module: nn.Module, trained: Iterable[torch.Tensor], processors: Sequence[Any]) -> None:
        self._module = module
        self._trained = {id(tensor) for tensor in trained}
        own = [vars(module).get(name) for name in PROCESSOR_NAMES]
        self._processors = list(filter(is_processor, processors)) or list(filter(is_processor, own))
        self._models: dict[str, nn.Module] = {}
        self._refusals: list[str] = []
        self._find(module, "")

    @property
    def models(self) -> dict[str, nn.Module]:
        """The models by their names in the module."""
        return self._models

    def summary(self, without_tokenizer: str) -> list[str]:
        """Says what the folder will hold. `without_tokenizer` ends the line if a model takes tokens and no tokenizer is known."""
        if not self._models:
            return []
        parts = [f"the adapter of {_name_of(model)}" if is_adapted(model) else _name_of(model) for model in self._models.values()]
        parts += [type(processor).__name__ for processor in self._processors]
        takes_tokens = any(getattr(model, "main_input_name", None) == "input_ids" for model in self._models.values())
        advice = f"; {without_tokenizer}" if takes_tokens and not self._processors else ""
        return [f"result: the run's subfolder '{FOLDER}' will have {' and '.join(parts)}{advice}"]

    def trained_around(self) -> list[str]:
        """Returns the names of the trained parameters that belong to none of the models."""
        inside = {id(parameter) for model in self._models.values() for parameter in model.parameters()}
        return [name for name, p in self._module.named_parameters() if id(p) in self._trained and id(p) not in inside]

    def warnings(self) -> list[str]:
        saved = {id(parameter) for model in self._models.values() for parameter in _saved_parameters(model)}
        left = [name for name, p in self._module.named_parameters() if id(p) in self._trained and id(p) not in saved]
        if not self._models or not left:
            return self._refusals
        lacking = f"the run's subfolder '{FOLDER}' will lack the trained parameters {examples(left)}; load those from model.safetensors"
        return [*self._refusals, lacking]

    def save(self, run_folder: str, metadata: dict[str, str], write: Callable[[Any, str], None] | None = None) -> list[str]:
        """Writes the folder, and returns the names of its files. A failure is only reported, so that the job still ends with a model.

        `write` saves one model into a folder, if the module does not hold its parameters.
        """
        if not self._models:
            return []
        folder, scratch = os.path.join(run_folder, FOLDER), os.path.join(run_folder, f".{FOLDER}-{os.getpid()}")
        shutil.rmtree(folder, ignore_errors=True)
        try:
            if "transformers" in sys.modules:
                sys.modules["transformers"].logging.disable_progress_bar()
            for name, model in self._models.items():
                place = scratch if len(self._models) == 1 else os.path.join(scratch, name)
                if write is None:
                    save_model(model, place, self._trained)
                else:
                    write(model, place)
            for processor in self._processors or _tokenizers_of_data(metadata):
                processor.save_pretrained(scratch)
            names = [f"{FOLDER}/{path.relative_to(scratch)}" for path in Path(scratch).rglob("*") if path.is_file()]
            invalid = [name for name in names if not _FILE_NAME.fullmatch(name)] or names[_MAX_FILES:]
            if invalid:
                raise UsageError(f"a job returns at most {_MAX_FILES} such files, with plain names, which excludes {examples(invalid)}")
            os.replace(scratch, folder)
            return names
        except Exception as error:
            shutil.rmtree(scratch, ignore_errors=True)
            cause = describe_error(error, None)["message"]
            print(f"warning: the run has no folder '{FOLDER}', because saving it failed: {cause}; load model.safetensors", file=sys.stderr)
            return []

    def _find(self, module: nn.Module, name: str) -> None:
        if is_transformers_model(module) or _is_diffusers_model(module) or _is_sentence_model(module):
            if not any(id(p) in self._trained for p in module.parameters()) or any(module is known for known in self._models.values()):
                return
            changed = [] if is_adapted(module) or _is_sentence_model(module) else _changed_layers(module)
            if not changed:
                self._models[uncompiled(f"{name}.").rstrip(".")] = module
                return
            self._refusals.append(
                f"{_name_of(module)} differs from its config in {examples(changed)}, so from_pretrained could not load it; "
                "make the config describe the model, or load model.safetensors into the module"
            )
        for key, child in module.named_children():
            self._find(child, f"{name}.{key}".lstrip("."))


def _has_base(module: nn.Module, package: str, *names: str) -> bool:
    return any(kind.__name__ in names and kind.__module__.startswith(package) for kind in type(module).__mro__)


def is_transformers_model(module: nn.Module) -> bool:
    return _has_base(module, "", "PreTrainedModel", "PeftModel")


def _is_diffusers_model(module: nn.Module) -> bool:
    return _has_base(module, "diffusers.", "ModelMixin")


def _is_sentence_model(module: nn.Module) -> bool:
    """Such a model has a tokenizer and layers such as the pooling around its model of transformers."""
    return _has_base(module, "sentence_transformers.", "BaseModel", "SentenceTransformer", "CrossEncoder")


def is_adapted(model: Any) -> bool:
    """Whether `save_pretrained` writes an adapter. It does for a `PeftModel`, and for another model after `add_adapter`."""
    return _is_peft_model(model) or has_added_adapter(model)


def _is_peft_model(model: Any) -> bool:
    return hasattr(type(model), "get_base_model")


def _name_of(model: Any) -> str:
    base = model.get_base_model() if _is_peft_model(model) else model
    return type(base).__name__


def _changed_layers(model: Any) -> list[str]:
    """Returns the tensors that a model built from the config would lack, add, or have in another shape."""
    try:
        with torch.device("meta"):
            config = copy.deepcopy(model.config)
            built = type(model).from_config(config) if _is_diffusers_model(model) else type(model)(config)
    except Exception:
        return []  # A class that needs further arguments gets them from whoever calls from_pretrained.
    first, second = ({(uncompiled(name), tensor.shape) for name, tensor in each.state_dict().items()} for each in (model, built))
    return sorted({name for name, _ in first ^ second})


def _embeddings(model: Any) -> list[nn.Parameter]:
    """Returns the embeddings' own parameters, which PEFT can save with an adapter."""
    try:
        layers = [model.get_input_embeddings(), model.get_output_embeddings()]
    except AttributeError, NotImplementedError:
        return []  # Many models of images have none.
    return [parameter for layer in layers if layer is not None for parameter in layer.parameters(recurse=False)]


def _saved_parameters(model: Any) -> list[nn.Parameter]:
    """PEFT puts the name of an adapter into the names of its parameters."""
    if not is_adapted(model):
        return list(model.parameters())
    configs = model.peft_config
    has_biases = any(getattr(config, "bias", "none") != "none" for config in configs.values())

    def is_saved(parts: list[str]) -> bool:
        return any(part in configs or part.startswith("adaption_") for part in parts) or (has_biases and parts[-1] == "bias")

    embeddings = _embeddings(model) if _is_peft_model(model) else []
    return [parameter for name, parameter in model.named_parameters() if is_saved(name.split("."))] + embeddings


def save_model(model: Any, folder: str, trained: set[int]) -> None:
    """Calls `save_pretrained`. `trained` has the ids of the trained parameters."""
    if not is_transformers_model(model):
        return _save_other_model(model, folder)
    options = {}
    if _is_peft_model(model) and any(id(parameter) in trained for parameter in _embeddings(model)):
        options["save_embedding_layers"] = True
    model.save_pretrained(folder, state_dict=_separate_tensors(model), **options)


def _save_other_model(model: Any, folder: str) -> None:
    """These libraries take no `state_dict`, so the model's own parameters get separate storages meanwhile."""
    views = [(p, p.data) for p in model.parameters() if _is_view(p)]
    try:
        for parameter, view in views:
            parameter.data = from_dlpack(view)
        if _is_sentence_model(model):
            # To write a model card, it would run the model and ask the hub.
            model.save_pretrained(folder, create_model_card=False)
        elif is_adapted(model):
            model.save_lora_adapter(folder, adapter_name=next(iter(model.peft_config)))
        else:
            model.save_pretrained(folder)
    finally:
        for parameter, view in views:
            parameter.data = view


def _is_view(tensor: torch.Tensor) -> bool:
    return not is_wrapper(tensor) and tensor.untyped_storage().nbytes() > tensor.nbytes


def _separate_tensors(model: nn.Module) -> dict[str, torch.Tensor]:
    """Returns a `state_dict` in which only the weights that the model's class ties share a storage.

    `save_pretrained` takes a common storage for a tie, and all trained parameters are views of one arena. It refuses any other tie.
    """
    groups: dict[int, list[str]] = {}
    tensors = {uncompiled(name): tensor for name, tensor in model.state_dict(keep_vars=True).items()}
    for name, tensor in tensors.items():
        groups.setdefault(id(tensor), []).append(name)
    ties = tie_patterns(model)
    separate = {}
    for first, *others in groups.values():
        tensor = tensors[first].detach()
        # DLPack gives a tensor a storage of its own without copying it.
        separate[first] = from_dlpack(tensor) if _is_view(tensor) else tensor
        is_declared = any(re.search(pattern, name) for pattern in ties for name in [first, *others] if others)
        separate |= {name: separate[first] if is_declared else tensor.clone() for name in others}
    return separate


def _tokenizers_of_data(metadata: dict[str, str]) -> list[Any]:
    """Returns the tokenizer of `--tokenizer`, which the description of the job's data contains."""
    preprocessing = json.loads(metadata.get(_DESCRIPTION_KEY, "{}")).get("preprocessing", {})
    candidates = [preprocessing, *(entry.get("settings") or {} for entry in preprocessing.get("inputs", []))]
    settings = next((candidate for candidate in candidates if "tokenizer" in candidate), None)
    if settings is None:
        return []
    import tokenizers
    import transformers

    backend = tokenizers.Tokenizer.from_str(settings["tokenizer"])
    # Naming an ordinary token as the padding would change how texts are split.
    padding = backend.get_added_tokens_decoder().get(settings.get("padding", -1))
    return [transformers.PreTrainedTokenizerFast(tokenizer_object=backend, pad_token=padding if padding and padding.special else None)]
