"""Writes datasets that depend on the rules which 0.2.0 or 0.3.0 lacked, and prints a line for each with its name, its URI and flags."""

import json
import sys
import wave
from pathlib import Path

import numpy as np
import openpyxl
import pandas as pd
import torch
from PIL import Image

random = np.random.default_rng(1)
numbers = np.arange(60)
table = pd.DataFrame({"size": numbers % 37, "label": np.where(numbers % 37 > 18, "large", "small")})


def path(name: str) -> Path:
    Path("inputs", name).parent.mkdir(parents=True, exist_ok=True)
    return Path("inputs", name)


def case(name: str, uri: str, flags: str = "--model mlp?hidden=4") -> None:
    print(name, f"inputs/{uri}", flags)


def images(folder: str) -> list[str]:
    names = [f"{'ab'[i % 2]}/{i}.png" for i in range(24)]
    for name in names:
        Image.fromarray(random.integers(0, 255, (8, 8), np.uint8)).save(path(f"{folder}/{name}"))
    return names


if sys.argv[1] == "0.2.0":
    table.assign(zone=["7", "7.0", "north", "south"] * 15).to_parquet(path("spellings.parquet"))
    case("spellings", "spellings.parquet")
    table.set_index(pd.Index(numbers % 7 * 1.5, name="place")).to_parquet(path("index.parquet"))
    case("index", "index.parquet")
    table.assign(day=pd.Categorical([f"2026-01-0{i % 3 + 1}" for i in numbers])).to_parquet(path("metadata.parquet"))
    case("metadata", "metadata.parquet")
    table.assign(code=["007", "010", "120"] * 20).to_json(path("codes.jsonl"), orient="records", lines=True)
    case("codes", "codes.jsonl")
    for mode, part in (("train", table[:40]), ("test", table[40:])):
        part.to_csv(path(f"partitions/mode={mode}/part-0.csv"), index=False)
    case("partitions", "partitions")
    table.to_csv(path("shards/data-00000-of-00002.csv"), index=False)
    case("shards", "shards")
    marks = ["plain"] * 10 + ['"open', 'closed"']
    rows = [f"{marks[i % 12]}\t{size}\t{label}\n" for i, size, label in table.itertuples()]
    path("quotes.tsv").write_text("".join(["mark\tsize\tlabel\n", *rows]))
    case("quotes", "quotes.tsv")
    table[8:32].assign(file=images("pictures")).to_csv(path("pictures/table.csv"), index=False)
    case("pictures", "pictures/table.csv")
else:
    series = pd.DataFrame({"date": pd.date_range("2026-01-01", periods=60), "y": 1000 + 20 * np.sin(numbers)})
    series.to_csv(path("forecast.csv"), index=False)
    case("forecast", "forecast.csv?label=y&window=4&horizon=1")
    series[::-1].to_csv(path("reversed.csv"), index=False)
    case("reversed", "reversed.csv?label=y&window=4&horizon=1")
    series.assign(y=series.y.where(numbers < 57)).to_csv(path("future.csv"), index=False)
    case("future", "future.csv?label=y&window=4&horizon=1&skip-bad")

    class Rounding(torch.nn.Linear):
        def forward(self, codes: torch.Tensor) -> torch.Tensor:
            return super().forward(codes.float())

    settings = {"dynamo": False, "input_names": ["x"], "dynamic_axes": {"x": [0]}}
    torch.onnx.export(Rounding(1, 2), torch.zeros(2, 1, dtype=torch.int64), path("integers.onnx"), **settings)
    table.to_csv(path("integers.csv"), index=False)
    case("integers", "integers.csv", "--model inputs/integers.onnx")
    table[:40].assign(colour="red").to_csv(path("uncommitted/part-0.csv"), index=False)
    table[40:].assign(colour="blue").to_csv(path("uncommitted/_tmp.1/part-1.csv"), index=False)
    case("uncommitted", "uncommitted")
    for config in ("red", "blue"):
        table.assign(colour=config).to_csv(path(f"configurations/{config}/train.csv"), index=False)
    configs = [{"config_name": name, "data_files": f"{name}/*", "default": name == "red"} for name in ("red", "blue")]
    path("configurations/README.md").write_text(f"---\nconfigs: {json.dumps(configs)}\n---\n")
    case("configurations", "configurations")
    names = images("labels")
    pd.DataFrame({"file_name": names, "label": ["cat", "dog"] * 12}).to_csv(path("labels/metadata.csv"), index=False)
    case("labels", "labels")
    pd.DataFrame({"file_name": images("short"), "y": [0, 1, 2] * 8}).to_csv(path("short/metadata.csv"), index=False)
    case("short", "short")
    for version in ("1.0.0", "2.0.0"):
        table.assign(colour=f"v{version}").to_csv(path(f"versions/{version}/train.csv"), index=False)
        path(f"versions/{version}/dataset_info.json").write_text(json.dumps({"name": "sizes", "version": version}))
    case("versions", "versions")
    for i in range(24):
        with wave.open(str(path(f"clips/{i}.wav")), "wb") as clip:
            clip.setparams((1, 1, 8000, 0, "NONE", ""))
            clip.writeframes(bytes([i]) * 800)
    table[8:32].assign(file=[f"{i}.wav" for i in range(24)]).to_csv(path("clips/table.csv"), index=False)
    case("clips", "clips/table.csv")
    table.assign(group=["a", None, "b", None] * 15).to_excel(path("merged.xlsx"), index=False)
    workbook = openpyxl.load_workbook(path("merged.xlsx"))
    for row in range(2, 62, 2):
        workbook.active.merge_cells(f"C{row}:C{row + 1}")
    workbook.save(path("merged.xlsx"))
    case("merged", "merged.xlsx")
