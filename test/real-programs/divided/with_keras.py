import os

from common import LABELS, POINTS, show

os.environ["KERAS_BACKEND"] = "torch"
import keras

keras.config.set_floatx("float64")
keras.utils.set_random_seed(0)
model = keras.Sequential([keras.Input([8]), keras.layers.Dense(32, "tanh"), keras.layers.Dense(2)])
model.compile("sgd", keras.losses.SparseCategoricalCrossentropy(from_logits=True))
model.fit(POINTS.numpy(), LABELS.numpy(), batch_size=16, epochs=2, verbose=0)
show(model)
