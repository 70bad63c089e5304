"""The entry points for training scripts. PyTorch is imported only when they are called."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from torch import nn

    from gradmesh_engine.script.job import Job

_Module = TypeVar("_Module", bound="nn.Module")


def build(function: Callable[[], _Module]) -> _Module:
    """Returns the module that a function creates. Under `--shard` or `--pipeline`, no process holds all of its parameters.

    They are then on the meta device until `attach` gives each trainer its share, with the values that they would have had otherwise.
    Load, convert and initialize the parameters inside the function.
    """
    from gradmesh_engine.parts import building

    return building.build_on_meta(function)[0] if building.defers_in_script else function()


def attach(*objects: Any) -> "Job":
    """Lets `mesh train SCRIPT.py` share a script's state among trainers. Under plain `python`, the script trains alone.

    Pass the model, the optimizer, and every other object with `state_dict()` that changes during training, such as a scheduler.
    A Hugging Face tokenizer or processor among them is saved with the model.
    """
    from gradmesh_engine.script import main

    return main.attach(objects)
