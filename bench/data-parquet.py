"""Writes Parquet files with pyarrow's defaults into a folder, and prints how many rows pyarrow reads per CPU second with one thread."""

import json
import sys
import time
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

pa.set_cpu_count(1)
pa.set_io_thread_count(1)
folder, seconds = Path(sys.argv[1]), float(sys.argv[2])
random = np.random.default_rng(0)

# Token ids follow Zipf's law as words do. Random bytes compress as badly as JPEG files.
tokens = (random.zipf(1.2, 10_000 * 512) % 30_000).astype(np.int32)
tables = {
    "20 float32 columns": pa.table({f"x{i}": random.normal(size=500_000).astype(np.float32) for i in range(20)}),
    "lists of 512 tokens": pa.table({"input_ids": pa.ListArray.from_arrays(np.arange(10_001) * 512, tokens)}),
    "images of 20 KB": pa.table(
        {"image": [{"bytes": random.bytes(20_000), "path": None} for _ in range(3000)], "label": np.arange(3000) % 10}
    ),
}
results = []
for number, (name, table) in enumerate(tables.items()):
    path = folder / f"{number}.parquet"
    pq.write_table(table, path)
    pq.ParquetFile(path).read(use_threads=False)
    rows, start = 0, time.process_time()
    while time.process_time() - start < seconds:
        rows += pq.ParquetFile(path).read(use_threads=False).num_rows
    results.append({"name": name, "path": str(path), "pyarrow": rows / (time.process_time() - start)})
json.dump(results, sys.stdout)
