"""Scores the same rows with the Python client and with the exported model, and writes files that have metadata about their columns."""

import json
import sys
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq

sys.path.insert(0, str(Path(__file__).parents[4] / "python"))
import gradmesh

folder = Path(sys.argv[1])


def write_with_class_names(name: str, names: list[str], indices: list[int]) -> None:
    """Writes the metadata of Hugging Face's ClassLabel for a column and for a column of lists."""
    feature = {"_type": "ClassLabel", "names": names}
    features = {"colour": feature, "labels": {"_type": "List", "feature": feature}}
    table = pa.table({"colour": indices, "labels": [[index] for index in indices]})
    pq.write_table(table.replace_schema_metadata({"huggingface": json.dumps({"info": {"features": features}})}), folder / name)


def exported_logits(table: pd.DataFrame) -> list[float]:
    feeds = {name: table[name].to_numpy(float) for name in ("n", "amount")}
    feeds |= {name: table[name].to_numpy(object) for name in ("region", "zip")}
    feeds["day"] = (table["day"] - pd.Timestamp(0, tz="UTC")).dt.total_seconds().to_numpy()
    return list(map(float, onnxruntime.InferenceSession(folder / "exported.onnx").run(None, feeds)[0].ravel()))


write_with_class_names("named.parquet", ["red", "green", "blue"], [0, 1, 2])
write_with_class_names("renamed.parquet", ["blue", "red"], [1, 0])
indexed = pd.DataFrame({"customer": [5, 3, 9], "floor": pd.Categorical([1, 20, 1]), "zip": ["01", "02", "01"], "label": [0, 1, 0]})
pd.DataFrame({"x": [1, 2, 3, 4], "tags": [["c", "a"], [], None, ["b, c"]]}).to_parquet(folder / "tags.parquet")
indexed.set_index("customer").to_parquet(folder / "pandas.parquet")

rows: list[dict[str, Any]] = json.loads((folder / "rows.json").read_text())
frame = pd.DataFrame(rows).assign(key=[f"00{i}" for i in range(len(rows))])
frame["day"] = pd.to_datetime(frame["day"], utc=True, format="ISO8601")
with gradmesh.start(trainers=1, progress=False) as mesh:
    predicted = mesh.predict(folder / "model.onnx", frame, keep=["key", "n"])
    # A column of only None has no type in Parquet.
    alone = mesh.predict(folder / "model.onnx", pd.DataFrame([dict.fromkeys(rows[0]) | {"n": 1}]))
print(
    json.dumps(
        {
            "client": np.concatenate([*predicted["scores"], *alone["scores"]]).tolist(),
            "kept": predicted[["key", "n"]].to_numpy().tolist(),
            "exported": exported_logits(frame),
        }
    )
)
