"""Patches the constructors and the ordering blocks of the frameworks on a trainer, once the script imports them.

An unchanged script names no adapter, so its constructors are where the job can check the arguments and put the adapter in.
"""

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from ..user_functions import signature_of
from .writers import after_import

# Lightning is published under two names, whose classes do not mix. That of the script's latest Trainer comes first.
LIGHTNING_NAMES = ["lightning.pytorch", "pytorch_lightning"]


def choose_hf_class(choose: Callable[[type], type]) -> None:
    """Makes `transformers.Trainer` and its subclasses create instances of the subclass that `choose` returns."""

    def patch(module: Any) -> None:
        def create(kind: type, /, *_args: Any, **_kwargs: Any) -> Any:
            return object.__new__(choose(kind))

        # Scripts look at the Trainer's signature to support several versions.
        functools.update_wrapper(create, module.Trainer.__init__)
        module.Trainer.__new__ = staticmethod(create)

    after_import("transformers.trainer", patch)


def before_hf_arguments(check: Callable[[Any], None]) -> None:
    """Calls `check` with each `TrainingArguments`, before transformers acts on its fields."""

    def patch(module: Any) -> None:
        complete = module.TrainingArguments.__post_init__

        def check_and_complete(arguments: Any) -> None:
            check(arguments)
            complete(arguments)

        module.TrainingArguments.__post_init__ = check_and_complete

    after_import("transformers.training_args", patch)


def change_lightning_arguments(change: Callable[[dict[str, Any], list[str]], dict[str, Any]]) -> None:
    """Passes the arguments of Lightning's Trainer through `change`, which also gets the names of those without their default."""

    def patch(package: str, module: Any) -> None:
        original = module.Trainer.__init__

        @functools.wraps(original)
        def initialize(trainer: Any, *args: Any, **given: Any) -> None:
            LIGHTNING_NAMES.sort(key=lambda name: name != package)
            original(trainer, *args, **change(given, changed_arguments(original, given)))

        module.Trainer.__init__ = initialize

    for package in LIGHTNING_NAMES:
        after_import(f"{package}.trainer.trainer", functools.partial(patch, package))


def changed_arguments(function: Callable[..., Any], given: dict[str, Any]) -> list[str]:
    """Returns the names of the arguments that differ from their defaults."""
    parameters = signature_of(function).parameters
    return [name for name, value in given.items() if name in parameters and value != parameters[name].default]


def order_processes_with(block: Callable[[], AbstractContextManager[None]]) -> None:
    """Replaces the blocks in which transformers and Accelerate let one process go first. Each trainer takes itself for the only one."""

    def first(*_args: Any, **_kwargs: Any) -> AbstractContextManager[None]:
        return block()

    def patch_arguments(module: Any) -> None:
        module.TrainingArguments.main_process_first = first

    def patch_state(module: Any) -> None:
        module.PartialState.main_process_first = module.PartialState.local_main_process_first = first

    after_import("transformers.training_args", patch_arguments)
    after_import("accelerate.state", patch_state)
