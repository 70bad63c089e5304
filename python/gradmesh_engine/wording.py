"""Chooses the words of a message for its reader. The author of an unchanged script has written no `attach()` and no inner loop."""

import os
import re
import shlex
import shutil
from pathlib import Path

_is_unchanged = False
_accepts_ranks = True
# The file, the source and the arguments of the job's program.
_program: tuple[str, str, list[str]] | None = None
_DISTRIBUTED_CODE = re.compile(
    rb"init_process_group|DistributedDataParallel|DDPStrategy|[\"']ddp|\b(Accelerator|Fabric)\(|horovod|deepspeed"
)


def address_unchanged_script() -> None:
    """Call it when a framework has been adapted for a script that does not import gradmesh."""
    global _is_unchanged
    _is_unchanged = True


def address_strategy(accepts_ranks: bool) -> None:
    global _accepts_ranks
    _accepts_ranks = accepts_ranks


def address_program(file: str, source: str, arguments: list[str]) -> None:
    global _program
    _program = file, source, arguments


def other_commands(may_distribute: bool = True) -> str:
    """Returns the commands that run a program which `mesh train` refuses. `mesh run` is of use only if the program distributes itself."""
    if _program is None:
        return "mesh python"
    file, source, arguments = _program
    if file.startswith("-x "):
        file, source = shutil.which(file.removeprefix("-x ")) or file.removeprefix("-x "), os.getcwd()
    program = file.split() if file.startswith("-m ") else [file if os.path.isabs(file) else os.path.relpath(os.path.join(source, file))]
    command = shlex.join(["mesh", "python", *program, *given_arguments(arguments)[1:]])
    files = (path for path in Path(source).rglob("*.py") if path.is_file()) if may_distribute and source else ()
    if not any(_DISTRIBUTED_CODE.search(path.read_bytes()) for path in files):
        return command
    return f"{command}, or for its own distributed code {command_of(*_program, 'run')}"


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
