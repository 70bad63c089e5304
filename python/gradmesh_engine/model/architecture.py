"""Rebuilds the Hugging Face model that a script has trained, so that it can predict and be served without the script."""

import json
from collections.abc import Mapping
from typing import Any

from torch import nn

from ..errors import IneligibleNodeError, UsageError
from ..node.program import Program
from ..node.protocol import ModuleArgument
from ..node.settings import Settings
from .pretrained import is_adapted
from .state_dict import uncompiled

# The key in the metadata of model.safetensors. inference/pretrained-run.ts reads it.
_METADATA_KEY = "gradmesh.architecture"
# The splits derive classes from a model's own.
_WRAPPER_PACKAGES = ("torch", "gradmesh_engine")


def architecture_metadata(models: Mapping[str, Any], trained_around: list[str]) -> dict[str, str]:
    """Describes a trained module's model of transformers, given its Hugging Face models by their names in it. It must be the only one."""
    if len(models) != 1:
        return {}
    ((name, model),) = models.items()
    is_wrapped = hasattr(type(model), "get_base_model")
    base = model.get_base_model() if is_wrapped else model
    if "PreTrainedModel" not in (kind.__name__ for kind in type(base).__mro__):
        return {}
    kind = next(kind for kind in type(base).__mro__ if kind.__module__.partition(".")[0] not in _WRAPPER_PACKAGES)
    adapters = {key: config.to_dict() for key, config in model.peft_config.items()} if is_adapted(model) else {}
    architecture = {
        "name": kind.__name__ if kind.__module__.startswith("transformers.") else f"{kind.__module__}.{kind.__name__}",
        "config": json.loads(base.config.to_json_string(use_diff=False)),
        "prefix": uncompiled(f"{name}.") if name else "",
        "adapters": adapters,
        "isWrapped": is_wrapped,
        "trainedAround": trained_around[:3],
    }
    return {_METADATA_KEY: json.dumps(architecture, default=lambda value: sorted(value) if isinstance(value, set) else str(value))}


class ArchitectureProgram(Program):
    """Stands for a model's file that defines nothing but `build`."""

    def __init__(self, settings: Settings) -> None:
        assert settings.architecture is not None
        self.folder, self.file, self.seed = settings.source, settings.architecture["name"], settings.seed
        self._architecture = settings.architecture

    def value(self, name: str) -> Any:
        return None

    def build(self, builder: str) -> nn.Module:
        architecture = self._architecture
        try:
            import transformers

            kind = getattr(transformers, architecture["name"], None)
            if kind is None:
                raise UsageError(
                    f"{architecture['name']} is not a class of transformers {transformers.__version__}; "
                    "load the run's folder 'pretrained' with that class in Python"
                )
            model: nn.Module = kind(kind.config_class.from_dict(architecture["config"]))
            for name, config in architecture.get("adapters", {}).items():
                model = _with_adapter(model, name, config, architecture["isWrapped"])
        except ModuleNotFoundError as error:
            raise IneligibleNodeError(f"the model needs the package {error.name}; install it for this Python") from None
        return model

    def arguments(self, model: Any) -> list[ModuleArgument]:
        """Describes the tensors that a served model takes, if the run has no tokenizer or image processor."""
        if model.main_input_name == "input_ids":
            return [{"name": name, "isKeyword": True, "dtype": "int64", "shape": [-1]} for name in ("input_ids", "attention_mask")]
        size = getattr(model.config, "image_size", 224)
        if model.main_input_name != "pixel_values" or not isinstance(size, int):
            raise UsageError(f"only models of text and images can be served from a script's run, and not {self.file}")
        return [{"name": "pixel_values", "isKeyword": True, "dtype": "float32", "shape": [model.config.num_channels, size, size]}]


def _with_adapter(model: Any, name: str, fields: dict[str, Any], is_wrapped: bool) -> Any:
    import peft

    config = peft.get_peft_config(fields)
    if not is_wrapped:
        model.add_adapter(config, adapter_name=name)
    elif isinstance(model, peft.PeftModel):
        model.add_adapter(name, config)
    else:
        model = peft.get_peft_model(model, config, adapter_name=name)
    return model
