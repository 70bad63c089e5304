"""Compares the engine with `model.fit` in one process. The argument is the folder that from_keras_2.py has written."""

import os
import sys
import tempfile
import unittest
import warnings
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[3] / "python"))

import gradmesh_engine.keras_models  # noqa: F401

# isort: split
import h5py
import keras
import numpy as np
import torch
from keras import layers, losses, optimizers

from gradmesh_engine.data.batches import Batch
from gradmesh_engine.errors import UsageError
from gradmesh_engine.keras_models.archive import loss_kind, read_archive
from gradmesh_engine.model.buffers import Buffers
from gradmesh_engine.model.tensors import Parameters
from gradmesh_engine.model_file.inspection import Inspection
from gradmesh_engine.model_file.optimizers import Update
from gradmesh_engine.model_file.runner import Runner
from gradmesh_engine.node.protocol import from_message
from gradmesh_engine.node.settings import Settings

KERAS_2 = Path(sys.argv.pop(1))
FOLDER = tempfile.TemporaryDirectory()
RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(24, 5)).astype("float32")
CLASSES = RANDOM.integers(3, size=24)
BATCH = 8


def saved(model, name="model.keras"):
    path = Path(FOLDER.name, name)
    model.save(path)
    return path


def mlp(optimizer="sgd", loss="sparse_categorical_crossentropy", outputs=3, activation="softmax", compiled=None, **hidden):
    model = keras.Sequential([keras.Input((5,)), layers.Dense(4, "tanh", name="hidden", **hidden), layers.Dense(outputs, activation)])
    if loss is not None:
        model.compile(optimizer, loss, **(compiled or {}))
    return model


class Job:
    """Takes the steps of a job with one trainer."""

    def __init__(self, path, compiled=("loss", "optimizer", "lr"), **settings):
        loss = settings.pop("loss", None) or loss_kind(read_archive(path).loss)
        fixed = {"threads": 1, "seed": 1, "mode": "check", "ownData": False, "inputs": [], "mayBeTokens": False, "optimizer": {}}
        file = {"source": str(path.parent), "file": path.name, "builder": "", "isKeras": True, "compiled": compiled, "loss": loss}
        self.runner = Runner(from_message(Settings, fixed | file | settings))
        self.model = self.runner.model.keras_layer
        self.parameters = Parameters(self.runner.model)
        self.notes = []

    def compute(self, x, y, training=True, ids=()):
        args, kwargs = ([], {name: torch.tensor(v) for name, v in x.items()}) if isinstance(x, dict) else ([torch.tensor(x)], {})
        return self.runner.compute(Batch(len(y), args, kwargs, torch.tensor(y)), {"ids": ids}, training)

    def train(self, x, y, parts=1):
        slots = self.parameters.slots
        optimizer = self.runner.keras.optimizer(slots, self.notes)
        weights, state = torch.cat([slot.tensor.detach().flatten() for slot in slots]), torch.zeros(optimizer.size)
        self.parameters.bind(weights)
        for step, start in enumerate(range(0, len(y), BATCH)):
            results = [self.compute(x[ids], y[ids]) for ids in np.array_split(np.arange(start, start + BATCH), parts)]
            gradients = torch.autograd.grad(sum(result.loss_sum for result in results), [slot.tensor for slot in slots])
            update = Update(optimizer.rate(step, 0), 1 / sum(result.denominator for result in results))
            optimizer.apply(weights, torch.cat([gradient.flatten() for gradient in gradients]), state, update)
        return self


class Case(unittest.TestCase):
    def assert_same_weights(self, found, wanted, tolerance=1e-6):
        for a, b in zip(found, wanted, strict=True):
            np.testing.assert_allclose(a, b, atol=tolerance, rtol=0)

    def assert_fits(self, model, x=X, y=CLASSES, given=None, parts=3, name="model.keras", **settings):
        """The job gets `given` in the place of `(x, y)`, and computes each batch in several parts."""
        job = Job(saved(model, name), **settings).train(*(given or (x, y)), parts)
        before = model.get_weights()
        model.fit(x, y, batch_size=BATCH, shuffle=False, verbose=0)
        self.assertGreater(max(np.abs(a - b).max() for a, b in zip(before, model.get_weights(), strict=True)), 1e-4)
        self.assert_same_weights(job.model.get_weights(), model.get_weights())
        return job

    def assert_refused(self, path, pattern, **settings):
        with self.assertRaisesRegex(UsageError, pattern) as caught:
            Job(path, **{"loss": "softmax-ce"} | settings).train(X, CLASSES)
        self.assertNotIn("\n", str(caught.exception))


class Optimizers(Case):
    def test_every_optimizer_of_keras_matches_fit(self):
        names = ["SGD", "Adam", "AdamW", "Adamax", "Nadam", "RMSprop", "Adagrad", "Adadelta", "Adafactor", "Ftrl", "Lamb", "Lion", "Muon"]
        for name in names:
            with self.subTest(name):
                self.assert_fits(mlp(getattr(optimizers, name)(0.5 if name == "Adadelta" else 0.01)), parts=1)

    def test_settings_match_fit(self):
        decay = optimizers.schedules.CosineDecay(0.01, 4, warmup_target=0.1, warmup_steps=1)
        for optimizer in [
            optimizers.SGD(decay, momentum=0.9, nesterov=True, weight_decay=0.1),
            optimizers.SGD(0.1, clipvalue=0.01),
            optimizers.SGD(0.1, global_clipnorm=0.1, loss_scale_factor=8),
            optimizers.SGD(0.1, gradient_accumulation_steps=2),
            optimizers.Adam(0.01, epsilon=0.01, amsgrad=True, clipnorm=0.1),
            optimizers.RMSprop(0.01, momentum=0.5, centered=True),
        ]:
            with self.subTest(optimizer.get_config()):
                self.assert_fits(mlp(optimizer))

    def test_the_saved_state_and_the_position_in_the_schedule_continue(self):
        for name in ("model.keras", "model.h5"):
            for rate in (0.01, optimizers.schedules.ExponentialDecay(0.01, 2, 0.5)):
                with self.subTest(name=name, rate=rate):
                    model = mlp(optimizers.Adam(rate))
                    model.fit(X, CLASSES, batch_size=6, verbose=0)
                    self.assertEqual(self.assert_fits(model, name=name).notes, [])

    def test_lr_replaces_the_schedule(self):
        model = mlp(optimizers.Adam(optimizers.schedules.ExponentialDecay(0.1, 2, 0.5)))
        job = Job(saved(model), ("loss", "optimizer"), lr=0.003).train(X, CLASSES)
        model.compile(optimizers.Adam(0.003), model.loss)
        model.fit(X, CLASSES, batch_size=BATCH, shuffle=False, verbose=0)
        self.assert_same_weights(job.model.get_weights(), model.get_weights())

    def test_freeze_drops_the_saved_state_with_a_warning(self):
        model = mlp("adam")
        model.fit(X, CLASSES, verbose=0)
        job = Job(saved(model), freeze=["hidden.*"]).train(X, CLASSES)
        self.assert_same_weights(job.model.get_weights()[:2], model.get_weights()[:2], 0)
        self.assertRegex(job.notes[0], "starts anew")


class Losses(Case):
    def test_labels_may_be_sparse_or_one_hot_and_outputs_probabilities_or_logits(self):
        one_hot, binary = np.eye(3, dtype="float32")[CLASSES], CLASSES % 2
        self.assert_fits(mlp(loss=losses.SparseCategoricalCrossentropy(from_logits=True), activation=None))
        self.assert_fits(mlp(loss=losses.SparseCategoricalCrossentropy(ignore_class=2)))
        self.assert_fits(mlp(), given=(X, CLASSES.astype("float32")))
        self.assert_fits(mlp(loss="categorical_crossentropy"), y=one_hot)
        self.assert_fits(mlp(loss=losses.CategoricalCrossentropy(label_smoothing=0.2)), y=one_hot, given=(X, CLASSES))
        self.assert_fits(mlp(loss="binary_crossentropy", outputs=1, activation="sigmoid"), y=binary)
        self.assert_fits(mlp(loss=losses.BinaryCrossentropy(from_logits=True), activation=None), y=one_hot)
        self.assert_fits(mlp(loss=[losses.mean_absolute_error], outputs=1, activation=None, compiled={"loss_weights": [3.0]}), y=X[:, 0])
        self.assert_fits(mlp(loss=losses.Huber(0.3), outputs=5, activation=None), y=X)

    def test_a_built_in_loss_gets_the_logits_of_a_model_that_returns_probabilities(self):
        for tail in ([layers.Activation("softmax")], [layers.Softmax(), layers.Reshape((3,))]):
            model = keras.Sequential([keras.Input((5,)), layers.Dense(3, kernel_regularizer="l2"), *tail])
            model.compile("sgd", "mse")
            job = Job(saved(model), ("optimizer", "lr"), loss="softmax-ce").train(X, CLASSES)
            model.compile("sgd", "sparse_categorical_crossentropy")
            model.fit(X, CLASSES, batch_size=BATCH, shuffle=False, verbose=0)
            self.assert_same_weights(job.model.get_weights(), model.get_weights())

    def test_the_loss_the_accuracy_and_the_probabilities_are_those_of_keras(self):
        cases = [("sparse_categorical_crossentropy", 3, "softmax", CLASSES), ("binary_crossentropy", 1, "sigmoid", CLASSES % 2)]
        for loss, outputs, activation, y in cases:
            model = mlp("sgd", loss, outputs, activation, {"metrics": ["accuracy"]}, kernel_regularizer="l1")
            result = Job(saved(model)).compute(X, y, training=False)
            np.testing.assert_allclose([result.loss_sum.item() / 24, result.correct / 24], model.evaluate(X, y, verbose=0), rtol=1e-5)
            probabilities = result.scores.softmax(1) if outputs > 1 else result.scores.sigmoid()
            np.testing.assert_allclose(probabilities.detach(), model.predict(X, verbose=0), atol=1e-6)

    def test_regularizers_and_constraints_apply(self):
        limit = keras.constraints.MaxNorm(0.5)
        self.assert_fits(mlp(kernel_regularizer="l2", activity_regularizer=keras.regularizers.L2(0.5), kernel_constraint=limit))

    def test_masked_positions_do_not_count(self):
        tokens = RANDOM.integers(1, 7, size=(24, 6)) * (np.arange(6) < RANDOM.integers(1, 7, size=(24, 1)))
        stack = [layers.Embedding(7, 4, mask_zero=True), layers.GRU(4, return_sequences=True), layers.Dense(3, "softmax")]
        model = keras.Sequential([keras.Input((None,), dtype="int32"), *stack])
        model.compile(optimizers.SGD(0.5), "sparse_categorical_crossentropy")
        self.assert_fits(model, tokens, tokens % 3)


class Layers(Case):
    def test_a_frozen_inner_model_keeps_its_weights_and_statistics(self):
        base = keras.Sequential([keras.Input((5,)), layers.Dense(4), layers.BatchNormalization()], name="base")
        base.trainable = False
        model = keras.Sequential([keras.Input((5,)), base, layers.BatchNormalization(name="train"), layers.Dense(3, "softmax")])
        model.compile("sgd", "sparse_categorical_crossentropy")
        runner = self.assert_fits(model, parts=1).runner
        runner.batch = lambda _: Batch(8, [torch.tensor(X[:8])], {}, torch.tensor(CLASSES[:8]))
        plan = {"count": 24, "batch": {"count": 8}, "stepSamples": 8, "epochs": 1}
        Inspection(runner, Buffers(runner.model, torch.device("cpu")), plan).run()
        self.assertEqual(runner.objective.findings.updated, ["train_.moving_mean", "train_.moving_variance"])
        self.assertEqual(runner.notes, [])

    def test_dropout_depends_only_on_the_seed_and_the_batch(self):
        model = keras.Sequential([keras.Input((5, 1)), layers.LSTM(8, dropout=0.5), layers.Dropout(0.5, seed=3), layers.Dense(3)])
        model.compile("sgd", losses.SparseCategoricalCrossentropy(from_logits=True))
        jobs = [Job(saved(model)), Job(saved(model))]
        first, other = (jobs[0].compute(X, CLASSES, ids=[id]).loss_sum.item() for id in (1, 2))
        self.assertNotEqual(first, other)
        self.assertEqual(jobs[1].compute(X, CLASSES, ids=[2]).loss_sum.item(), other)

    def test_images_get_the_layout_of_the_model(self):
        colour, grey = (RANDOM.normal(size=(24, 6, 6, channels)).astype("float32") for channels in (3, 1))
        for shape, x, given in [
            ((None, None, 3), colour, colour.transpose(0, 3, 1, 2)),
            ((6, 6, 3), colour, colour),
            ((6, 6, 1), grey, grey.reshape(24, 36)),
            ((6, 6), grey[..., 0], grey.transpose(0, 3, 1, 2)),
        ]:
            stack = [layers.Conv2D(3, 3), layers.GlobalMaxPooling2D()] if len(shape) == 3 else [layers.Flatten(), layers.Dense(3)]
            model = keras.Sequential([keras.Input(shape), *stack])
            model.compile("sgd", losses.SparseCategoricalCrossentropy(from_logits=True))
            self.assert_fits(model, x, given=(given, CLASSES))
        self.assert_refused(saved(model), r"has the shape \[6, 6\], but the data's samples have \[5\]")

    def test_several_inputs_are_matched_by_name(self):
        b, a = keras.Input((2,), name="b"), keras.Input((3,), name="a")
        x = {"a": X[:, :3], "b": X[:, 3:]}
        for inputs in ([b, a], {"b": b, "a": a}):
            model = keras.Model(inputs, layers.Dense(3, "softmax")(layers.Concatenate()([a, b])))
            model.compile("sgd", "sparse_categorical_crossentropy")
            loss = Job(saved(model)).compute(x, CLASSES).loss_sum.item() / 24
            self.assertAlmostEqual(loss, model.evaluate(x, CLASSES, verbose=0), 5)
        self.assert_refused(saved(model), "the data lacks the model's inputs 'a', 'b'")

    def test_the_saved_model_is_compiled_as_the_original_without_custom_metrics(self):
        def own_metric(y, scores):
            return keras.ops.mean(scores)

        job = Job(saved(mlp(optimizers.Adam(0.25), compiled={"metrics": ["accuracy", own_metric]}))).train(X, CLASSES)
        job.runner.keras.save(FOLDER.name)
        with warnings.catch_warnings():
            warnings.simplefilter("error", UserWarning)
            model = keras.saving.load_model(Path(FOLDER.name, "model.keras"))
        self.assert_same_weights(model.get_weights(), job.model.get_weights(), 0)
        self.assertEqual(model.optimizer.get_config()["learning_rate"], 0.25)
        self.assertEqual(set(model.evaluate(X, CLASSES, verbose=0, return_dict=True)), {"loss", "accuracy"})


class Refusals(Case):
    def test_code_is_refused_and_never_runs(self):
        class Own(layers.Layer):
            def call(self, x):
                return x

        def own(x, *_):
            return x

        marker = os.path.join(FOLDER.name, "ran")
        for name in ("model.keras", "model.h5"):
            for layer, pattern in [
                (layers.Lambda(eval(f"lambda x: (open({marker!r}, 'w').close(), x)[1]")), "contains a Lambda layer"),
                (Own(), "contains the custom code 'Own'"),
                (layers.Activation(own), "contains the custom code 'own'"),
            ]:
                with self.subTest(name=name, pattern=pattern):
                    path = saved(keras.Sequential([keras.Input((5,)), keras.Sequential([layer]), layers.Dense(3)]), name)
                    Path(marker).unlink(missing_ok=True)
                    self.assert_refused(path, f"^{name} {pattern}", compiled=())
                    self.assertFalse(os.path.exists(marker))
            self.assert_refused(saved(mlp(loss=own), name), "the custom code 'own'.*--loss")
            Job(saved(mlp(loss=own), name), ("optimizer", "lr"), loss="softmax-ce").train(X, CLASSES).runner.keras.save(FOLDER.name)

    def test_files_without_a_whole_model_are_refused(self):
        weights = Path(FOLDER.name, "model.weights.h5")
        mlp().save_weights(weights)
        self.assert_refused(weights, "has no model, at most its weights")
        for name in ("model.keras", "model.h5"):
            path = saved(mlp(), name)
            content = path.read_bytes()
            for damaged in (b"", content[: len(content) // 2], b"<html>Not found</html>"):
                path.write_bytes(damaged)
                self.assert_refused(path, "is damaged")
        path = saved(model := mlp())
        path.write_bytes(path.read_bytes().replace(model.get_weights()[0].tobytes(), bytes(80)))
        self.assert_refused(path, "model.weights.h5 has a wrong checksum")
        with h5py.File(path := saved(mlp(), "model.h5"), "r+") as file:
            file["other"] = h5py.ExternalLink(weights, "/")
        self.assert_refused(path, "links to other data in 'other'")

    def test_what_would_train_differently_is_refused(self):
        self.assert_refused(saved(mlp(optimizers.Adam(use_ema=True))), "use_ema")
        self.assert_refused(saved(mlp(loss=losses.SparseCategoricalCrossentropy(reduction="sum"))), "reduction='sum'")
        self.assert_refused(saved(mlp(dtype="mixed_float16")), "--precision fp16")
        self.assert_refused(saved(mlp(kernel_constraint="non_neg")), "constraint on '.*hidden/kernel'", compiled=("loss",))
        self.assert_refused(saved(mlp()), "--label-smoothing", labelSmoothing=0.1)
        self.assert_refused(saved(mlp(outputs=2)), "the data has the class 2")
        x = keras.Input((5, 1), batch_size=8)
        for output, pattern in [
            ([layers.Dense(3)(x), layers.Dense(1)(x)], "has 2 outputs"),
            (layers.LSTM(3, stateful=True)(x), "stateful layer"),
            (layers.BatchNormalization()(x), "--sync-batch-norm"),
        ]:
            self.assert_refused(saved(keras.Model(x, output)), pattern, compiled=(), syncBatchNorm=True)


class Keras2(Case):
    def test_files_of_keras_2_continue_as_they_do_there(self):
        for name in ("cnn", "lstm", "decay"):
            with self.subTest(name):
                x, y, *wanted = np.load(KERAS_2 / f"{name}.npz").values()
                job = Job(KERAS_2 / f"{name}.h5").train(x, y)
                self.assert_same_weights(job.model.get_weights(), wanted, 1e-5)
                self.assertEqual(job.notes, [])
                job.runner.keras.save(FOLDER.name)
                scores = keras.saving.load_model(Path(FOLDER.name, "model.keras")).evaluate(x, y, verbose=0)
                self.assertEqual(len(scores), 2)

    def test_the_state_of_a_legacy_optimizer_is_dropped_with_a_warning(self):
        self.assertRegex(Job(KERAS_2 / "legacy.h5").train(X, CLASSES).notes[0], "starts anew")

    def test_hdf5_may_have_the_extension_keras(self):
        path = Path(FOLDER.name, "old.keras")
        path.write_bytes((KERAS_2 / "legacy.h5").read_bytes())
        Job(path).train(X, CLASSES)

    def test_what_keras_3_lacks_is_refused(self):
        for name, pattern in [
            ("lambda.h5", "contains a Lambda layer"),
            ("operator.h5", "calls TensorFlow in a TFOpLambda layer"),
            ("hard.h5", "the hard_sigmoid of Keras 2"),
            ("zip.keras", r"model.save\('model.h5'\)"),
        ]:
            self.assert_refused(KERAS_2 / name, pattern, compiled=())


keras.utils.set_random_seed(0)
unittest.main(testRunner=unittest.TextTestRunner(sys.stdout))
