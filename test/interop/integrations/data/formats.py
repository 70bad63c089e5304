"""Writes tables with pandas, pyarrow, openpyxl and Hugging Face datasets, and prints the values that a reader must find as JSON."""

import bz2
import datetime
import json
import lzma
import sys
import zipfile
from pathlib import Path

import datasets
import numpy as np
import openpyxl
import pandas as pd
import pyarrow as pa
from openpyxl.utils.datetime import CALENDAR_MAC_1904
from PIL import Image

folder = Path(sys.argv[1])
datasets.disable_progress_bars()


def path(name: str) -> Path:
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    return folder / name


# One table in every format. Its index is out of order, and the rows must keep theirs.
rows = 120
random = np.random.default_rng(1)
size = random.normal(size=rows).round(6)
cities = ["Köln", 'a "b", <c> &\nd', None]
frame = pd.DataFrame(
    {"size": size, "city": [cities[i % 3] for i in range(rows)], "sold": size > 1, "label": (size > 0).astype(int)},
    index=random.permutation(rows),
)
for extension in ["zip", "bz2", "xz"]:
    frame.to_csv(path(f"frame/table.csv.{extension}"), index=False)
text = frame.to_csv(index=False).encode()
parts = [text[:1000], text[1000:]]
path("frame/parts.csv.zst").write_bytes(b"".join(pa.compress(part, "zstd", asbytes=True) for part in parts))
path("frame/parts.csv.bz2").write_bytes(b"".join(map(bz2.compress, parts)))
path("frame/parts.csv.xz").write_bytes(bytes(4).join(map(lzma.compress, parts)))
frame.to_csv(path("frame/plain.zip"), index=False, compression={"method": "zip", "archive_name": "data/table.csv"})
frame.to_json(path("frame/default.json"))
frame.to_json(path("frame/default.json.xz"), indent=2)
frame.to_json(path("frame/lines.jsonl.zip"), orient="records", lines=True)
for orient in ["index", "split", "table"]:
    frame.to_json(path(f"frame/{orient}.json"), orient=orient, force_ascii=False)
frame.to_feather(path("frame/default.feather"))
frame.astype({"city": "category"}).to_feather(path("frame/zstd.feather"), compression="zstd", chunksize=50)
frame.to_excel(path("frame/table.xlsx"))
datasets.Dataset.from_pandas(frame).save_to_disk(path("frame/saved"), num_shards=2)

with zipfile.ZipFile(path("splits.zip"), "w", zipfile.ZIP_DEFLATED) as archive:
    archive.writestr("data/train.csv", frame[:100].to_csv(index=False))
    archive.writestr("data/test.csv", frame[100:].to_csv(index=False))
    archive.writestr("data/README.md", "A table")

# LZ4 divides a buffer into blocks of 64 KiB, which refer to one another or are stored as they are.
pd.DataFrame({"id": np.arange(200_000), "noise": random.random(200_000), "step": np.arange(200_000) % 1000}).to_feather(
    path("large.feather")
)

book = openpyxl.Workbook()
book.epoch = CALENDAR_MAC_1904
book.active.title = "Cover"
book.active.append(["Exported today"])
sheet = book.create_sheet("Sales")
sheet.append(["Report"])
sheet.append([])
sheet.append(["day", "time", "share", "twice", "note"])
sheet.append([datetime.date(2024, 2, 29), datetime.time(8, 30), 0.125, "=C4*2", "first"])
sheet.append([datetime.datetime(1999, 12, 31, 23, 59, 59), datetime.time(17, 0), 1.234, 3])
sheet.append([datetime.date(2024, 3, 1), datetime.time(9, 0), "#N/A", 4, "last"])
sheet["C4"].number_format = '0.0% "of days"'
book.create_sheet("Other").append([1, 2])
book.save(path("book.xlsx"))

features = datasets.Features({"image": datasets.Image(), "label": datasets.ClassLabel(names=["dark", "light"])})
shades = [20 + 200 * (i % 2) + i for i in range(32)]
pictures = datasets.Dataset.from_dict(
    {"image": [Image.new("L", (8, 8), shade) for shade in shades], "label": [i % 2 for i in range(32)]}, features
)
# The first save leaves a split and a shard behind, and `map` adds a file of its own.
datasets.DatasetDict(train=pictures, validation=pictures).save_to_disk(path("pictures"))
splits = datasets.DatasetDict(train=pictures.select(range(24)), test=pictures.select(range(24, 32)))
splits.save_to_disk(path("pictures"), num_shards={"train": 2, "test": 1})
datasets.load_from_disk(str(path("pictures")))["train"].map(lambda row: {"label": 0})

columns = {
    name: [None if pd.isna(value) else value for value in values] for name, values in frame.astype({"sold": int}).to_dict("list").items()
}
json.dump({"frame": columns, "shades": shades}, sys.stdout)
