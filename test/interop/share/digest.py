"""Prints the SHA-256 of all files in the paths that it is given, in the order of their names."""

import hashlib
import socket
import sys
from pathlib import Path

digest = hashlib.sha256()
for given in map(Path, sys.argv[1:]):
    for path in sorted(given.rglob("*")) if given.is_dir() else [given]:
        if not path.is_dir():
            digest.update(str(path.relative_to(given)).encode() + path.read_bytes())
print(socket.gethostname(), "read", digest.hexdigest())
