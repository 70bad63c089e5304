"""Writes tables with pyarrow, pandas and scikit-learn into a folder, and prints the values that a reader must find as JSON."""

import datetime
import decimal
import io
import json
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
from PIL import Image
from sklearn.datasets import load_breast_cancer

folder = Path(sys.argv[1])
random = np.random.default_rng(1)
expected = {}


def plain(value):
    if isinstance(value, list):
        return [plain(item) for item in value]
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, datetime.date):
        return pd.Timestamp(value).strftime("%Y-%m-%dT%H:%M:%S.000Z")
    return value if value is None or isinstance(value, str) else float(value)


def values_of(table):
    return {name: plain(values) for name, values in table.flatten().to_pydict().items()}


def write(name, table, **options):
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(table, folder / name, **options)


def with_nulls(values, type=None):
    return pa.array([None if random.random() < 0.2 else value for value in values], type)


rows = range(300)
types = pa.table(
    {
        "int8": with_nulls([i % 200 - 100 for i in rows], pa.int8()),
        "uint32": pa.array([2**32 - 1 - i for i in rows], pa.uint32()),
        "int64": with_nulls([(-3) ** (i % 33) for i in rows], pa.int64()),
        "uint64": pa.array([2**63 + i * 2**20 for i in rows], pa.uint64()),
        "float16": pa.array(random.normal(size=300).astype(np.float16)),
        "float32": pa.array(random.normal(size=300).astype(np.float32)),
        "float64": with_nulls(random.normal(size=300)),
        "decimal": with_nulls([decimal.Decimal(i - 150) / 100 for i in rows], pa.decimal128(7, 2)),
        "boolean": with_nulls([i % 3 == 0 for i in rows]),
        "string": with_nulls([f"größe {i % 7}" for i in rows]),
        "category": pa.array([f"c{i % 3}" for i in rows]).dictionary_encode(),
        "binary": with_nulls([bytes([255, i % 256, 0]) for i in rows]),
        "date": with_nulls([datetime.date(2020, 1, 1 + i % 28) for i in rows]),
        "timestamp": pa.array([datetime.datetime(2020, 1, 1, i % 24) for i in rows]),
        "tokens": with_nulls([list(range(i % 9)) for i in rows], pa.list_(pa.int64())),
        "gaps": pa.array([[1.5, None, i] for i in rows]),
        "matrix": pa.array([[[i % 256, 1, 2], [3, 4, 5]] for i in rows], pa.list_(pa.list_(pa.uint8(), 3))),
        "point": with_nulls([{"x": i, "y": [i / 2]} for i in rows]),
    }
)
expected["types"] = values_of(types)
for codec in ["none", "snappy", "gzip", "brotli", "zstd", "lz4"]:
    write(f"types/{codec}.parquet", types, compression=codec)
small = {"data_page_size": 100, "write_batch_size": 10, "row_group_size": 170}
write("types/version-2.parquet", types, data_page_version="2.0", write_page_checksum=True, **small)
write("types/plain.parquet", types, use_dictionary=False, store_decimal_as_integer=True, use_deprecated_int96_timestamps=True, **small)
encodings = {
    "int64": "DELTA_BINARY_PACKED",
    "float32": "BYTE_STREAM_SPLIT",
    "string": "DELTA_BYTE_ARRAY",
    "binary": "DELTA_LENGTH_BYTE_ARRAY",
}
write("types/delta.parquet", types, use_dictionary=False, column_encoding=encodings, use_compliant_nested_type=False)

(folder / "arrow").mkdir()
for name, new, codec in [
    ("file.arrow", pa.ipc.new_file, None),
    ("lz4.feather", pa.ipc.new_file, "lz4"),
    ("zstd.arrows", pa.ipc.new_stream, "zstd"),
]:
    with new(folder / "arrow" / name, types.schema, options=pa.ipc.IpcWriteOptions(compression=codec)) as writer:
        writer.write_table(types, max_chunksize=70)

# One row group of about 50 MB when it is decoded. Every value follows from its row's number.
ids = np.arange(60_000)
offsets = np.concatenate([[0], np.cumsum(ids % 200)])
items = np.repeat(ids, ids % 200) + np.arange(offsets[-1]) - np.repeat(offsets[:-1], ids % 200)
large = pa.table({"id": ids, "odd": pa.array(ids, mask=ids % 2 == 0), "list": pa.ListArray.from_arrays(offsets, items)})
write("large/defaults.parquet", large)
write("large/page-index.parquet", large, write_page_index=True, data_page_version="2.0")


def png(shade):
    buffer = io.BytesIO()
    Image.new("L", (4, 4), shade).save(buffer, "PNG")
    return buffer.getvalue()


images = [png(40 * i) for i in range(6)]
expected["images"] = plain(images)
features = {"image": {"_type": "Image"}, "label": {"_type": "ClassLabel", "names": ["cat", "dog"]}}
hub = pa.table({"image": [{"bytes": image, "path": None} for image in images], "label": [0, 1] * 3, "raw": images, "tags": [["a"]] * 6})
hub = hub.replace_schema_metadata({"huggingface": json.dumps({"info": {"features": features}})})
write("hub/data/train-00000-of-00001.parquet", hub)
write("hub/data/test-00000-of-00001.parquet", hub.slice(0, 2))

write("differing/a.parquet", pa.table({"x": [1, 2], "y": ["p", "q"], "z": [None, None]}))
write("differing/b.parquet", pa.table({"z": [7], "x": [0.5]}))
write("differing/c.parquet", pa.table({"x": pa.array([], pa.int32())}))
write("conflict/a.parquet", pa.table({"x": [1]}))
write("conflict/b.parquet", pa.table({"x": ["one"]}))

frame = pd.DataFrame(
    {
        "size": [1.5, np.nan, -1234.25, 1e-7],
        "city": ["Köln", 'a "b", c;\nd', None, "Köln"],
        "sold": [True, False, True, True],
        "n": [1, 2, 3, 4],
    },
    index=[7, 3, 9, 1],
)
expected["frame"] = values_of(pa.Table.from_pandas(frame, preserve_index=False))
(folder / "pandas").mkdir()
frame.to_parquet(folder / "pandas/frame.parquet")
frame.to_csv(folder / "pandas/index.csv")
frame.to_csv(folder / "pandas/german.csv", sep=";", decimal=",", encoding="cp1252", index=False, na_rep="NA")
frame.to_csv(folder / "pandas/unicode.tsv.gz", sep="\t", encoding="utf-16", quoting=1, lineterminator="\r\n")
frame.to_json(folder / "pandas/lines.jsonl", orient="records", lines=True)
frame.to_json(folder / "pandas/records.json", orient="records", indent=2)

load_breast_cancer(as_frame=True).frame.to_csv(folder / "table.csv", index=False)
json.dump(expected, sys.stdout)
