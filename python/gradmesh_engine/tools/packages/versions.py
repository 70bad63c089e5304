"""Lists the versions of this interpreter's packages. Every job does that, so this module imports little."""

import os
import re
import sys


def list_packages() -> dict[str, str]:
    """Reads the versions from the names of the metadata folders, which is much faster than importlib.metadata."""
    packages = {"python": f"{sys.version_info.major}.{sys.version_info.minor}"}
    for folder in filter(os.path.isdir, sys.path):
        for entry in sorted(os.listdir(folder)):
            if match := re.fullmatch(r"(.+?)-(\d[^-]*)(-.*)?\.(dist|egg)-info", entry):
                packages.setdefault(re.sub(r"[-_.]+", "-", match[1]).lower(), match[2])
    return packages
