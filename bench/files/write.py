"""Leaves a checkpoint of the given number of megabytes, which another node then copies."""

import os
import sys

with open(os.path.join(os.environ["GRADMESH_CHECKPOINT_DIR"], "state"), "wb") as file:
    file.writelines([os.urandom(10**6)] * int(sys.argv[1]))
