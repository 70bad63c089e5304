# also runs in: newest_libraries
"""Each private name and the patch of Keras still mean what the engine takes them for."""

import importlib.util
import json
import zipfile

import pytest
import torch
from torch.testing import assert_close

if importlib.util.find_spec("keras") is None:
    pytest.skip("Keras is not installed", allow_module_level=True)

from gradmesh_engine import keras_models  # noqa: F401 (It chooses the backend.)

# isort: split
import keras
from keras import layers

from gradmesh_engine.compat import keras as compat


@pytest.mark.parametrize("activation", ["softmax", "sigmoid"])
def test_logits_of_gives_the_input_of_the_activation(activation):
    x, layer = torch.randn(2, 3), layers.Dense(4, activation)
    assert_close(compat.logits_of(layer(x)), x @ layer.kernel.value + layer.bias.value)
    assert compat.logits_of(layers.Dense(4, "tanh")(x)) is None


def test_mask_of_marks_the_padding_after_further_layers():
    tokens = torch.tensor([[2, 1, 0], [1, 0, 0]])
    masking, plain = (keras.Sequential([layers.Embedding(3, 2, mask_zero=masks), layers.Dense(2)]) for masks in (True, False))
    assert_close(compat.mask_of(masking(tokens)), tokens != 0)
    assert compat.mask_of(plain(tokens)) is None


def test_producer_of_leads_back_through_a_model():
    model = keras.Sequential([keras.Input((3,)), layers.Dense(2), layers.Softmax()])
    assert compat.producer_of(model.outputs[0]) is model.layers[1]
    assert compat.producer_of(model.layers[1].input) is model.layers[0]


def test_seed_states_decide_the_random_numbers_of_all_layers():
    model = keras.Sequential([keras.Input((64,)), layers.Dropout(0.5, seed=3), layers.BatchNormalization(), layers.GaussianNoise(1)])

    def output(seed):
        for state in compat.seed_states(model):
            state.assign([seed, 0])
        return model(torch.ones(2, 64), training=True)

    assert len(compat.seed_states(model)) == 2
    assert torch.equal(output(1), output(1))
    assert not torch.equal(output(1), output(2))


def test_a_saved_optimizer_has_its_public_name(tmp_path):
    model = keras.Sequential([keras.Input((3,)), layers.Dense(2)])
    model.compile(keras.optimizers.Adam(), "mse")
    compat.name_optimizers_portably(model)
    model.save(tmp_path / "model.keras")
    with zipfile.ZipFile(tmp_path / "model.keras") as archive:
        saved = json.loads(archive.read("config.json"))["compile_config"]["optimizer"]
    assert (saved["module"], saved["class_name"], saved["registered_name"]) == ("keras.optimizers", "Adam", None)
