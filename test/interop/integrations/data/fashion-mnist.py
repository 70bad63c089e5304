"""Writes Fashion-MNIST as Hugging Face stores it, and a table of sample numbers that is too large for one shuffle window."""

import gzip
import io
import sys
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from PIL import Image

source, target = Path(sys.argv[1]), Path(sys.argv[2])
numbered = int(sys.argv[3])


def png(pixels):
    file = io.BytesIO()
    Image.fromarray(pixels).save(file, "PNG", compress_level=1)
    return file.getvalue()


(target / "fashion").mkdir()
for prefix, split, shards in [("train", "train", 2), ("t10k", "test", 1)]:
    images = np.frombuffer(gzip.decompress((source / f"{prefix}-images-idx3-ubyte.gz").read_bytes()), np.uint8, offset=16).reshape(
        -1, 28, 28
    )
    labels = np.frombuffer(gzip.decompress((source / f"{prefix}-labels-idx1-ubyte.gz").read_bytes()), np.uint8, offset=8)
    for shard, rows in enumerate(np.array_split(np.arange(len(labels)), shards)):
        table = pa.table({"image": [{"bytes": png(images[i]), "path": None} for i in rows], "label": labels[rows].astype(np.int64)})
        pq.write_table(table, target / "fashion" / f"{split}-{shard:05}-of-{shards:05}.parquet", row_group_size=1000)

# The filler compresses to almost nothing, but it decodes to 400 MB.
filler = bytes(400_000_000 // numbered)
table = pa.table({"number": [[i] for i in range(numbered)], "target": [100_000.5] * numbered, "filler": [filler] * numbered})
pq.write_table(table, target / "numbers.parquet", row_group_size=20, use_dictionary=False, compression="zstd", write_statistics=False)
