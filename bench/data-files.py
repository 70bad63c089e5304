"""Writes the same random samples as NumPy arrays and as Parquet files. Arguments: the folder and the size of the samples in MB."""

import os
import sys
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

SHAPE = (3, 32, 32)
SAMPLE_BYTES = int(np.prod(SHAPE))
SHARD_SAMPLES = 100_000_000 // SAMPLE_BYTES

folder, shards = Path(sys.argv[1]), int(sys.argv[2]) // 100
random = np.random.default_rng(1)
samples = random.integers(0, 256, (SHARD_SAMPLES, *SHAPE), dtype=np.uint8)
labels = random.integers(0, 10, SHARD_SAMPLES)

(folder / "npy").mkdir(parents=True)
with open(folder / "npy" / "x_train.npy", "wb") as file:
    np.lib.format.write_array_header_1_0(file, {"descr": "|u1", "fortran_order": False, "shape": (shards * SHARD_SAMPLES, *SHAPE)})
    for _ in range(shards):
        samples.tofile(file)
np.save(folder / "npy" / "y_train.npy", np.tile(labels, shards))

# The shards are hard links to one file, which has pyarrow's default of a single row group.
(folder / "parquet").mkdir()
features = pa.FixedSizeListArray.from_arrays(random.standard_normal(SHARD_SAMPLES * SAMPLE_BYTES // 4, dtype=np.float32), SAMPLE_BYTES // 4)
pq.write_table(pa.table({"features": features, "label": labels}), folder / "parquet" / "part-00000.parquet")
for shard in range(1, shards):
    os.link(folder / "parquet" / "part-00000.parquet", folder / "parquet" / f"part-{shard:05}.parquet")
