"""Keeps distributions that install into one folder importable together."""

import os
from collections.abc import Collection
from pathlib import Path

from .distributions import describe_all, installed_packages, record_of


def join_shared_folders(site: Path, replaced: Collection[str] = ()) -> None:
    """Links the files of the node's distributions into an environment that has a part of one of their packages.

    Python takes a package with an `__init__.py` from only one folder on its path, so either part would hide the other.

    Args:
        replaced: The distributions that the environment will have in another version, apart from those that it has.
    """
    folders = {entry.name for entry in site.iterdir() if entry.is_dir() and entry.name.isidentifier()} - {"__pycache__"}
    left_out = {*replaced, *(package["name"] for package in describe_all([site]))}
    for package in installed_packages():
        metadata = Path(package["metadata"])
        if package["name"] in left_out or not any((metadata.parent / name).is_dir() for name in folders):
            continue
        paths = [row[0] for row in record_of(metadata) if not row[0].startswith(("../", "/", f"{metadata.name}/"))]
        parents = {parent for path in paths if path.partition("/")[0] in folders for parent in Path(path).parents[:-1]}
        shared = [parent for parent in parents if (site / parent).is_dir()]
        if not any((root / parent / "__init__.py").exists() for parent in shared for root in (site, metadata.parent)):
            continue
        # A compiled module finds its libraries by a relative path, so the distribution's other folders are needed too.
        for path in paths:
            if not os.path.lexists(site / path) and not path.endswith(".pth"):
                (site / path).parent.mkdir(parents=True, exist_ok=True)
                (site / path).symlink_to(metadata.parent / path)
