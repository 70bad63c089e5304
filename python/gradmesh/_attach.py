"""The entry points for training scripts. PyTorch is imported only when they are called."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import nn

    from gradmesh_engine.script.job import Job
    from gradmesh_engine.spread.host.session import Session


def build[Module: nn.Module](function: Callable[[], Module]) -> Module:
    """Returns the module that a function creates. Under `--shard` or `--pipeline`, no process holds all of its parameters.

    Load, convert and initialize the parameters inside the function. A later change counts too, but each trainer then holds the changed
    parameters whole until `attach` gives it its share.

    Example::

        model = gradmesh.build(lambda: AutoModelForCausalLM.from_pretrained(name))
    """
    from gradmesh_engine.parts import building

    return building.build_for_script(function)


def attach(*objects: Any, ranks: int | None = None, check: bool = True) -> Job:
    """Lets `mesh train SCRIPT.py` share a script's state among trainers. Under plain `python`, the script trains alone.

    So does a notebook, unless it has called `spread`.

    Args:
        *objects: The model, the optimizer, and every other object with `state_dict()` that changes during training, such as a scheduler.
            A Hugging Face tokenizer or processor among them is saved with the model.
        ranks: Makes each step consist of this many whole batches, as under torchrun with as many processes. `mesh train --ranks` and
            the environment variable `GRADMESH_RANKS` take precedence. By default, the trainers divide each batch.
        check: Whether to compute a few samples whole and in halves when a batch is first divided, to find out how its parts add up,
            and to compare each new trainer's gradient with that of another.

    Returns:
        The job, whose `epochs` and `steps` replace the script's loops.

    Raises:
        gradmesh_engine.errors.UsageError: If the trainers cannot share the objects. The message says why.

    Example::

        job = gradmesh.attach(model, optimizer)
        for epoch in job.epochs(10):
            for step in job.steps(loader):
                for inputs, labels in step:
                    loss_fn(model(inputs), labels).backward()
                optimizer.step()
                optimizer.zero_grad()
    """
    from gradmesh_engine.script import main

    return main.attach(objects, ranks, check)


def one_at_a_time() -> AbstractContextManager[None]:
    """Returns a block that the trainers of a machine run one after another, so that the later ones find what the first has downloaded.

    Under plain `python` it does nothing. Do not call the job's methods inside it, because they wait for the other trainers.

    Example::

        with gradmesh.one_at_a_time():
            dataset = torchvision.datasets.MNIST("data", download=True)
    """
    from gradmesh_engine.script import main

    return main.one_at_a_time()


def spread(
    *,
    trainers: int | None = None,
    local_batch_norm: bool = False,
    node: str | None = None,
    requirements: str | None = None,
    where: str | None = None,
) -> Session:
    """Does what `mesh python` does for the rest of this process's life, or of a `with` block. It is meant for notebooks.

    From now on, trainers on the mesh's devices compute some of the rows of each call of a module. The arguments are the command's flags.

    Args:
        trainers: Waits for this many devices, counting this process as one, and divides every call equally.
        local_batch_norm: Divides calls with batch normalization too. Each device then normalizes its own rows.
        node: The name, the state folder or the URL of the node to use.
        requirements: "auto", or a file with the packages that each node installs.
        where: The labels that a node must have, such as "gpu=h200".

    Returns:
        An object whose `close()` gives up the devices. A later call of this function also does.

    Raises:
        InvalidParametersError: If the mesh cannot provide `trainers`.

    Example::

        with gradmesh.spread():
            train(model, loader)
    """
    from gradmesh_engine.spread.host.session import start_in_process

    from ._errors import InvalidParametersError
    from ._server import find_command

    if trainers is not None and not (isinstance(trainers, int) and trainers > 1):
        raise InvalidParametersError(f"trainers counts this process too, so it must be a whole number of at least 2, not {trainers!r}")
    given = {"trainers": trainers, "node": node, "requirements": requirements, "where": where, "python": sys.executable}
    flags = [f"--{name}={value}" for name, value in given.items() if value is not None]
    program = "notebook" if "ipykernel" in sys.modules else sys.argv[0] or "python"
    try:
        return start_in_process([*find_command(), "python", "--link", *flags, "--", program], trainers, local_batch_norm)
    except ValueError as error:
        raise InvalidParametersError(str(error)) from None
