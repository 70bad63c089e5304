"""Calls a function of this folder, and prints its result. Usage: python run.py MODULE.FUNCTION ARGUMENT..."""

import importlib
import importlib.machinery
import importlib.util
import os
import sys

# The interpreter may have a gradmesh of another release.
PACKAGE = "_gradmesh_packages"


def main(command: str, *arguments: str) -> None:
    folder = os.path.dirname(os.path.realpath(__file__))
    # The files next to this one are none of the node's modules.
    sys.path = [entry for entry in sys.path if entry != folder]
    spec = importlib.machinery.ModuleSpec(PACKAGE, None, is_package=True)
    spec.submodule_search_locations = [folder]
    sys.modules[PACKAGE] = importlib.util.module_from_spec(spec)
    module, function = command.split(".")
    try:
        result = getattr(importlib.import_module(f"{PACKAGE}.{module}"), function)(*arguments)
    except (ValueError, OSError) as error:
        sys.exit(f"error: {error}")
    importlib.import_module(f"{PACKAGE}.parent").tell(result=result)


if __name__ == "__main__":
    main(*sys.argv[1:])
