import os
import time


def pace(path):
    """Slows a step down for as long as a file exists, so that a test decides when the job may end."""
    if path and os.path.exists(path):
        time.sleep(1)
