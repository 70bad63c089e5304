"""Chooses the words of a message for its reader. The author of an unchanged script has written no `attach()` and no inner loop."""

import os
import shlex

_is_unchanged = False
_accepts_ranks = True


def address_unchanged_script() -> None:
    """Call it when a framework has been adapted for a script that does not import gradmesh."""
    global _is_unchanged
    _is_unchanged = True


def address_strategy(accepts_ranks: bool) -> None:
    global _accepts_ranks
    _accepts_ranks = accepts_ranks


def ranks_flag(count: int | str = "N") -> str:
    """Returns the flags with which the job would compute whole batches."""
    return f"--ranks {count}" if _accepts_ranks else f"--strategy allreduce --ranks {count}"


def command_of(file: str, source: str, arguments: list[str], verb: str, flags: str = "") -> str:
    """Returns the command `mesh VERB` for a job's program. `file`, `source` and `arguments` are from its settings."""
    if file.startswith("-m "):
        program = file.split()
    elif file.startswith("-x "):
        program = [file.removeprefix("-x ")]
    else:
        program = [os.path.relpath(os.path.join(source, file))]
    return shlex.join(["mesh", verb, *program, *flags.split(), *given_arguments(arguments)])


def given_arguments(arguments: list[str]) -> list[str]:
    """Returns the end of a command. Paths in the private folder become relative."""
    return ["--", *(argument.replace(os.getcwd() + os.sep, "") for argument in arguments)] if arguments else []


def worded(attached: str, unchanged: str) -> str:
    return unchanged if _is_unchanged else attached


def inner_loop() -> str:
    """Returns the name of the code that computes a batch's loss."""
    return worded("the inner loop", "the training step")
