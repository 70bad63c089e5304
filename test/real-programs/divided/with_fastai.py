import random

from common import LABELS, POINTS, network, show
from fastai.data.core import DataLoaders
from fastai.learner import Learner
from fastai.losses import CrossEntropyLossFlat
from fastai.torch_core import TensorBase

random.seed(0)
samples = [(point.as_subclass(TensorBase), label) for point, label in zip(POINTS, LABELS, strict=True)]
learner = Learner(DataLoaders.from_dsets(samples[:80], samples[80:], bs=16), network(), loss_func=CrossEntropyLossFlat())
learner.fit(2, 0.01)
show(learner.model)
