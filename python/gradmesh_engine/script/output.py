"""The folder in which a script on a trainer writes its results, and its standard output."""

import os
import sys
from collections.abc import Callable


def silence() -> Callable[[], None]:
    """Discards the standard output until the returned function is called."""
    sys.stdout.flush()
    original = os.dup(1)
    with open(os.devnull, "wb") as null:
        os.dup2(null.fileno(), 1)

    def restore() -> None:
        sys.stdout.flush()
        os.dup2(original, 1)
        os.close(original)

    return restore


def move_output(output_dir: str, job_folder: str) -> list[str]:
    """Moves the files in `output_dir` to `output` in the job's folder, and returns their names relative to that."""
    names = []
    for parent, _, files in os.walk(output_dir):
        for file in sorted(files):
            name = os.path.join("output", os.path.relpath(os.path.join(parent, file), output_dir))
            os.makedirs(os.path.dirname(os.path.join(job_folder, name)), exist_ok=True)
            os.replace(os.path.join(parent, file), os.path.join(job_folder, name))
            names.append(name)
    return names


def early_files(output_dir: str) -> list[str]:
    return sorted(os.listdir(output_dir)) if os.path.isdir(output_dir) else []
