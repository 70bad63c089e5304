"""Trains saved Keras models on Keras's PyTorch backend. Importing this package imports Keras. See docs/train/keras.md."""

import importlib
import tempfile

from ..compat.patching import environment
from ..errors import UsageError
from .archive import keras_problem

if problem := keras_problem():
    raise UsageError(problem)

# A node's keras.json could change the results, and Keras would create that file if it is missing. The engine chooses the device.
with tempfile.TemporaryDirectory() as _home, environment(KERAS_BACKEND="torch", KERAS_HOME=_home, KERAS_TORCH_DEVICE="cpu"):
    importlib.import_module("keras")
