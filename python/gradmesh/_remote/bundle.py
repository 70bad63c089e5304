"""Imports a module for `mesh deploy`, and writes its functions and classes in the format of actors/python/bundle.ts."""

import importlib.util
import json
import os
import sys
import traceback
from typing import Any

from .._errors import InvalidParametersError

_ANSWER = 3
_MAX_BYTES = 128 * 2**20


def main(path: str) -> None:
    """Answers with the bundle, or with one line and the exit code 2."""
    os.set_inheritable(_ANSWER, False)
    try:
        answer, code = _bundle(path), 0
    except InvalidParametersError as error:
        answer, code = str(error).encode(errors="replace"), 2
    except ModuleNotFoundError as error:
        advice = "install its package, or name another interpreter with --python PATH"
        answer, code = f"{sys.executable} lacks the module {error.name}; {advice}".encode(errors="replace"), 2
    except (Exception, SystemExit) as error:
        lines = [frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == path]
        where = f"{path}, line {lines[-1]}" if lines else path
        answer, code = f"{where}: the import has failed with {type(error).__name__}: {error}".partition("\n")[0].encode(errors="replace"), 2
    with open(_ANSWER, "wb") as file:
        file.write(answer)
    sys.exit(code)


def _bundle(path: str) -> bytes:
    from . import link, pickling
    from .classes import definition_of
    from .functions import Function

    def refuse_calls() -> Any:
        raise InvalidParametersError(f'{path} calls the mesh while it is imported; put those calls under if __name__ == "__main__":')

    link.current = refuse_calls
    found: dict[str, tuple[Any, Any]] = {}
    for value in vars(_import(path)).values():
        definition, target = (value.definition, value.function) if isinstance(value, Function) else (definition_of(value), value)
        if definition is not None and found.setdefault(name := definition.description["name"], (definition, target))[1] is not target:
            raise InvalidParametersError(f"{path} has two definitions that would be deployed as {name}; give one the option name")
    if not found:
        raise InvalidParametersError(f"{path} has no function with @gradmesh.function and no class with @gradmesh.actor")
    pickles = [
        pickling.dump_code((target, None), f"the code of {definition.title}", is_deployed=True) for definition, target in found.values()
    ]
    if (size := sum(map(len, pickles))) > _MAX_BYTES - 2**20:
        raise InvalidParametersError(
            f"the code of {path} has {size} bytes with its globals, but may have 128 MB; load large ones in __init__"
        )
    entries = [{"definition": d.description, "bytes": len(content)} for (d, _), content in zip(found.values(), pickles, strict=True)]
    return b"".join([b"#!gradmesh python\n", json.dumps({"format": 1, "entries": entries}).encode(), b"\n", *pickles])


def _import(path: str) -> Any:
    """Imports a file as a module of its package, if it has one."""
    if not os.path.isfile(path):
        raise InvalidParametersError(f"there is no file at {path}; check the path")
    folder, names = os.path.dirname(path), [os.path.basename(path).removesuffix(".py")]
    while os.path.isfile(os.path.join(folder, "__init__.py")):
        folder, package = os.path.split(folder)
        names.insert(0, package)
    sys.path[0] = folder
    sys.argv = [path]
    name = ".".join(names).removesuffix(".__init__")
    if len(names) > 1:
        return importlib.import_module(name)
    # The file may have the name of a module that is already loaded.
    spec = importlib.util.spec_from_file_location(f"deployed_{name}" if name in sys.modules else name.replace(".", "_"), path)
    assert spec is not None and spec.loader is not None
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
