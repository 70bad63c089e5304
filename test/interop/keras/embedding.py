"""Writes FOLDER/model.keras, which looks an id up in an Embedding. Its input has the default type, float32."""

import os
import sys

os.environ.update(KERAS_BACKEND="torch", KERAS_HOME=sys.argv[1])

import keras

keras.utils.set_random_seed(0)
item = keras.Input((1,), name="item")
model = keras.Model(item, keras.layers.Dense(1)(keras.layers.Flatten()(keras.layers.Embedding(30, 4)(item))))
model.compile(keras.optimizers.Adam(0.1), "mse")
model.save(f"{sys.argv[1]}/model.keras")
