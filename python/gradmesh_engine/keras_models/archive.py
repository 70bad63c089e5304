"""Reads the configuration in a Keras file, and refuses a file that has code. It imports neither Keras nor PyTorch.

training/engines/pytorch/keras.ts runs this file to learn how a model was compiled, because the loss decides how labels are read.
"""

import importlib.metadata
import json
import re
import sys
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

# The safe mode of earlier releases has known holes.
_OLDEST_KERAS = (3, 14)
_MAX_CONFIG_BYTES = 2**26
ZIP_WEIGHTS = "model.weights.h5"
# These run code of the file, call TensorFlow, or load another file.
_CODE_CLASSES = ("Lambda", "__lambda__", "TorchModuleWrapper", "JaxLayer", "FlaxLayer", "TFSMLayer")
_TENSORFLOW_CLASSES = ("TFOpLambda", "SlicingOpLambda", "TensorFlowOpLayer")
_LOOKUP_CLASSES = ("Embedding", "CategoryEncoding", "IntegerLookup")
_OWN_PACKAGES = ("keras", "tf_keras", "builtins")
WITHOUT_CODE = "build the model from Keras's own layers, or train it with your own script and mesh run"
# The job's losses that read labels and scores as these losses of Keras do. All others compare quantities, as mse does.
_LOSS_KINDS = {
    "softmax-ce": ("sparsecategoricalcrossentropy",),
    "soft-ce": ("categoricalcrossentropy", "categoricalfocalcrossentropy", "kldivergence", "kullbackleiblerdivergence", "kld"),
    "bce": ("binarycrossentropy", "binaryfocalcrossentropy", "bce"),
    "l1": ("meanabsoluteerror", "mae"),
    "huber": ("huber", "huberloss"),
}


class RefusedFileError(Exception):
    """The message continues a sentence that begins with the file's name."""


@dataclass
class Archive:
    path: str
    is_hdf5: bool
    is_keras_2: bool
    # The configuration of the model, and the arguments of its `compile` call. Both are in Keras's serialized form.
    model: dict[str, Any]
    compiled: dict[str, Any]

    @property
    def loss(self) -> Any:
        return only_entry(self.compiled.get("loss"))

    @property
    def optimizer(self) -> Any:
        return self.compiled.get("optimizer_config", self.compiled.get("optimizer"))


def keras_problem() -> str | None:
    """Says why this interpreter cannot run Keras models."""
    advice = "install it there with pip install --upgrade keras"
    try:
        version = importlib.metadata.version("keras")
    except importlib.metadata.PackageNotFoundError:
        return f"a Keras model needs Keras, which {sys.executable} does not have; {advice}"
    if tuple(map(int, re.findall(r"\d+", version)[:2])) >= _OLDEST_KERAS:
        return None
    return f"a Keras model needs Keras {'.'.join(map(str, _OLDEST_KERAS))} or newer, but {sys.executable} has {version}; {advice}"


def read_archive(path: str) -> Archive:
    """Goes by the content and not by the name, because TensorFlow up to 2.12 wrote HDF5 into files that end in `.keras`."""
    try:
        with open(path, "rb") as file:
            is_zip = file.read(2) == b"PK"
        archive = _read_zip(path) if is_zip else _read_hdf5(path)
    except RefusedFileError:
        raise
    except Exception as error:
        raise RefusedFileError(f"is damaged ({str(error)[:200]}); copy it again, or save the model again") from None
    if code := find_code(archive.model):
        raise RefusedFileError(f"contains {code}, which is not loaded in safe mode; {WITHOUT_CODE}")
    if name := next((node["class_name"] for node in objects_in(archive.model) if node["class_name"] in _TENSORFLOW_CLASSES), None):
        raise RefusedFileError(f"calls TensorFlow in a {name} layer, which Keras 3 cannot load; {WITHOUT_CODE}")
    return archive


def _read_zip(path: str) -> Archive:
    import h5py

    with zipfile.ZipFile(path) as file:

        def read(name: str) -> Any:
            with file.open(name) as member:
                return json.loads(member.read(_MAX_CONFIG_BYTES))

        if read("metadata.json")["keras_version"].startswith("2."):
            raise RefusedFileError(
                "is in the .keras format of Keras 2, which Keras 3 cannot load; save it there with model.save('model.h5')"
            )
        # HDF5 reads only parts of the weights, which would not verify their checksum.
        if damaged := file.testzip():
            raise ValueError(f"{damaged} has a wrong checksum")
        with file.open(ZIP_WEIGHTS) as member, h5py.File(member) as weights:
            _check_self_contained(weights)
        model = read("config.json")
    compiled = model.pop("compile_config", None) or {}
    return Archive(path, False, False, model, compiled)


def _read_hdf5(path: str) -> Archive:
    import h5py

    with h5py.File(path) as file:
        if "model_config" not in file.attrs:
            raise RefusedFileError("has no model, at most its weights; load them into the model, and call model.save('model.keras')")
        _check_self_contained(file)
        model, compiled = (json.loads(file.attrs.get(name, "{}")) for name in ("model_config", "training_config"))
        version = file.attrs.get("keras_version", "2")
    return Archive(path, True, (version.decode() if isinstance(version, bytes) else version).startswith("2"), model, compiled)


def _check_self_contained(file: Any) -> None:
    """HDF5 can take values from any file of the machine, and they would end up in the trained model."""
    import h5py

    def leads_outside(name: str, link: Any) -> str | None:
        if not isinstance(link, h5py.HardLink):
            return name
        item = file[name]
        return name if isinstance(item, h5py.Dataset) and (item.external or item.is_virtual) else None

    if name := file.visititems_links(leads_outside):
        raise RefusedFileError(f"links to other data in '{name}', which Keras never does; save the model again")


def objects_in(config: Any) -> Iterator[dict[str, Any]]:
    """Yields every serialized object, from the outside in. A nested model's compile arguments count too, because Keras loads them."""
    if isinstance(config, dict) and "class_name" in config:
        yield config
    for item in config.values() if isinstance(config, dict) else config if isinstance(config, list) else ():
        yield from objects_in(item)


def find_code(config: Any) -> str | None:
    """Names the first object that is not Keras's own. The legacy format names no modules, so Keras reports its unknown classes."""
    for node in objects_in(config):
        name = str(node["class_name"])
        if name in _CODE_CLASSES:
            return "a Python lambda" if name == "__lambda__" else f"a {name} layer"
        if "module" in node and str(node["module"]).split(".")[0] not in _OWN_PACKAGES:
            return f"the custom code '{node.get('config') if name == 'function' else name}'"
    return None


def only_entry(value: Any) -> Any:
    """`compile` also takes a list or a dictionary with an entry for each output."""
    entries = list(value.values()) if isinstance(value, dict) and "class_name" not in value else value
    return entries[0] if isinstance(entries, list) and len(entries) == 1 else value


def loss_kind(loss: Any) -> str:
    """Returns the job's loss that stands for a serialized loss of Keras."""
    if isinstance(loss, dict) and "class_name" in loss:
        name, config = loss["class_name"], loss.get("config", {})
        return loss_kind(config if name == "function" else config["fn"] if name == "LossFunctionWrapper" else name)
    plain = str(loss).lower().replace("_", "")
    return next((kind for kind, names in _LOSS_KINDS.items() if plain in names), "mse")


def _inputs(model: dict[str, Any]) -> list[dict[str, Any]]:
    """Describes the model's inputs. One takes integers if its type says so, or if it goes to a layer that looks its values up."""
    layers = model["config"]["layers"] if isinstance(model.get("config"), dict) and "layers" in model["config"] else []
    inputs = []
    for index, layer in enumerate(layers):
        config = layer["config"]
        if layer["class_name"] != "InputLayer":
            continue
        name = config.get("name", "")
        if model["class_name"] == "Sequential":
            following = layers[index + 1 : index + 2]
        else:
            following = [other for other in layers if f"[{json.dumps(name)}, " in json.dumps(other.get("inbound_nodes"))]
        is_looked_up = any(other["class_name"] in _LOOKUP_CLASSES for other in following)
        shape = config.get("batch_shape", config.get("batch_input_shape")) or []
        sizes = [-1 if size is None else size for size in shape[1:]] if isinstance(shape, list) else []
        inputs.append({"name": name, "isInteger": "int" in str(config.get("dtype")) or is_looked_up, "shape": sizes})
    return inputs


def _summary(archive: Archive) -> dict[str, Any]:
    """Returns the `KerasSummary` of keras.ts."""
    settings = archive.optimizer.get("config", {}) if isinstance(archive.optimizer, dict) else {}
    rate = settings.get("learning_rate", settings.get("lr"))
    scaling = (node["class_name"] for node in objects_in(archive.model) if node["class_name"] in ("Rescaling", "Normalization"))
    return {
        "loss": None if archive.loss is None else loss_kind(archive.loss),
        "hasOptimizer": archive.optimizer is not None,
        # Keras stores the rate in float32.
        "lr": float(f"{rate:.7g}") if isinstance(rate, int | float) and rate > 0 and not settings.get("decay") else None,
        "scalingLayer": next(scaling, None),
        "inputs": _inputs(archive.model),
    }


if __name__ == "__main__":
    try:
        problem = keras_problem()
        print("gradmesh", json.dumps({"problem": problem} if problem else _summary(read_archive(sys.argv[1]))))
    except RefusedFileError as error:
        print("gradmesh", json.dumps({"problem": f"{sys.argv[1]} {error}"}))
