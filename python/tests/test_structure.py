"""Holds the structure of docs/internals/architecture.md: what a folder may import, and where a library's internals may be used."""

import ast
import graphlib
import importlib.util
import re
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
ENGINE = "gradmesh_engine"
# Each part of the engine may import those before it.
LAYERS = [
    "full_disk",
    "errors",
    "differences",
    "waits",
    "wording",
    "user_code",
    "user_functions",
    "introspection",
    "compat",
    "files",
    "spare",
    "node",
    "devices",
    "data",
    "model",
    "step",
    "spread",
    "parts",
    "script",
    "interface",
    "verify",
    "model_file",
    "keras_models",
]
# The same holds inside `script`.
SCRIPT_LAYERS = [
    *("objects", "variables", "loaders", "state", "gradients", "evaluation", "code", "step_logs", "splits", "trainers", "checks"),
    *("compiled_graphs", "own_generators", "scores", "step", "job", "main_writes", "process", "main", "__init__"),
]
OPEN_TO_ADAPTERS = {"interface", "compat", "introspection", "user_code", "user_functions"}
# A node runs these files by their paths, so they cannot import the rest of the engine.
PROGRAMS = ["debugger", "startup", "tools"]
# These modules choose a variant from a later folder at run time.
EXEMPTIONS = {
    ("script.main", "verify"),
    ("model_file.runner", "keras_models"),
    ("model_file.training", "keras_models"),
}
# Python documents these names despite their underscores.
DOCUMENTED = {"_exit", "_getframe", "_fields", "_replace", "_asdict"}

PATHS = [*ROOT.glob("gradmesh/**/*.py"), *ROOT.glob(f"{ENGINE}/**/*.py")]
MODULES = {".".join(path.relative_to(ROOT).with_suffix("").parts): ast.parse(path.read_text("utf-8")) for path in PATHS}


def imports_in(nodes, module):
    """Yields the full names of what some statements import."""
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            source = importlib.util.resolve_name("." * node.level + (node.module or ""), module.rpartition(".")[0])
            yield from (f"{source}.{alias.name}" for alias in node.names)


def loaded_by(module):
    """Returns our modules and the other packages that a module imports at its top level."""
    loaded = set()
    for name in imports_in(MODULES[module].body, module):
        parent = name.rpartition(".")[0]
        ours = [candidate for candidate in (name, f"{name}.__init__", parent, f"{parent}.__init__") if candidate in MODULES]
        loaded.add(ours[0] if ours else name.partition(".")[0])
    return loaded


def test_every_module_of_the_engine_is_in_a_known_folder():
    found = {module.split(".")[1] for module in MODULES if module.startswith(ENGINE)}
    assert found == {*LAYERS, *PROGRAMS, "__init__", "__main__"}


def test_imports_go_downwards_only():
    upwards = set()
    for module, tree in MODULES.items():
        package, folder, *_ = module.split(".")
        if package != ENGINE or folder == "__main__":
            continue
        allowed = LAYERS[: LAYERS.index(folder) + 1] if folder in LAYERS else ["gradmesh", folder]
        names = [name for name in imports_in(ast.walk(tree), module) if name.startswith("gradmesh")]
        targets = {name.removeprefix(f"{ENGINE}.").partition(".")[0] for name in names}
        upwards |= {(module.removeprefix(f"{ENGINE}."), target) for target in targets.difference(allowed)}
    assert upwards == EXEMPTIONS


def parts_used_by(module, package):
    """Returns the folders and files of a package that a module imports anywhere."""
    names = imports_in(ast.walk(MODULES[module]), module)
    return {name.removeprefix(f"{package}.").partition(".")[0] for name in names if name.startswith(f"{package}.")}


def test_imports_go_downwards_inside_script():
    for module in MODULES:
        if module.startswith(f"{ENGINE}.script."):
            place = SCRIPT_LAYERS.index(module.split(".")[2])
            assert parts_used_by(module, f"{ENGINE}.script") <= set(SCRIPT_LAYERS[: place + 1]), module


def test_the_adapters_use_only_the_documented_interface():
    used = {name.rpartition(".")[2] for name in imports_in(MODULES[f"{ENGINE}.interface"].body, f"{ENGINE}.interface")}
    for module, tree in MODULES.items():
        if module.startswith("gradmesh.") and module != "gradmesh._attach":
            assert parts_used_by(module, ENGINE) <= OPEN_TO_ADAPTERS, module
            used.update(re.findall(r"runner\.\w+|(?<=job\.)trainer\.\w+", ast.unparse(tree)))
    manual = (ROOT.parent / "docs/internals/adapters.md").read_text("utf-8")
    assert {name for name in used if f"`{name}`" not in manual} == set()


def test_there_are_no_import_cycles():
    graphlib.TopologicalSorter({module: loaded_by(module) for module in MODULES}).prepare()


def test_the_watcher_of_files_loads_only_the_standard_library():
    def packages_of(module):
        return set().union(*map(packages_of, loaded_by(module))) if module in MODULES else {module}

    assert "torch" in packages_of(f"{ENGINE}.script.trainers.requests")
    for module in MODULES:
        if module.startswith(f"{ENGINE}.files."):
            assert packages_of(module) <= sys.stdlib_module_names, module


def internals_in(tree, module):
    """Returns the private names that a module uses without defining them, and its assignments to what it imports from libraries."""
    nodes = list(ast.walk(tree))
    foreign = [name for name in imports_in(nodes, module) if not name.startswith("gradmesh")]
    libraries = {part for name in foreign for part in name.split(".")} - {"sys"}
    defined = {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
    defined |= {ast.unparse(node.target) for node in nodes if isinstance(node, ast.AnnAssign)}
    used, patched = set(libraries), set()
    for node in nodes:
        if isinstance(node, ast.Attribute):
            owner = ast.unparse(node.value)
            # In an adapter, `self` is an object of the framework.
            if owner not in ("self", "cls") or module in ("gradmesh.hf._trainer", "gradmesh.accelerate._accelerator"):
                used.add(node.attr)
            if isinstance(node.ctx, ast.Store) and owner.partition(".")[0] in libraries:
                patched.add(ast.unparse(node))
        elif isinstance(node, ast.keyword) and node.arg is not None:
            used.add(node.arg)
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in ("getattr", "hasattr", "setattr"):
            used.add(ast.unparse(node.args[1]).strip("'"))
    return patched | {name for name in used - defined - DOCUMENTED if re.match(r"_(?!_|gradmesh)\w", name)}


def test_only_compat_uses_the_private_names_of_libraries_or_patches_them():
    found = {module: internals_in(tree, module) for module, tree in MODULES.items() if not module.startswith(f"{ENGINE}.compat.")}
    assert {module: names for module, names in found.items() if names} == {}


@pytest.mark.parametrize(
    "code",
    ["tensor._version", "getattr(model, '_orig_mod')", "from torch._C import Size", "import torch; torch.save = 0", "replaced(x, _step=0)"],
)
def test_the_check_finds_each_use_of_internals(code):
    assert len(internals_in(ast.parse(code), "gradmesh.example")) == 1


def test_the_product_does_not_import_unittest():
    assert [module for module, tree in MODULES.items() if any("unittest" in name for name in imports_in(ast.walk(tree), module))] == []
