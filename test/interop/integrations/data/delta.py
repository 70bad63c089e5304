"""Writes Delta tables into a folder, and prints the rows that the deltalake package reads from each."""

import json
import sys
from pathlib import Path

import pyarrow as pa
from deltalake import DeltaTable, write_deltalake

folder = Path(sys.argv[1])


def rows(start: int, end: int) -> pa.Table:
    ids = range(start, end)
    return pa.table(
        {
            "id": list(ids),
            "label": [i % 2 for i in ids],
            "zip": [["007", "a b/c%é", None, "test"][i % 4] for i in ids],
            "year": [2020 + i % 3 for i in ids],
            "sold": [i % 5 == 0 for i in ids],
        }
    )


def edit(name: str, partition_by: list[str] | None = None, checkpoint: bool = False) -> None:
    path = folder / name
    write_deltalake(path, rows(100, 140), partition_by=partition_by)
    write_deltalake(path, rows(0, 24), mode="overwrite")
    write_deltalake(path, rows(24, 48), mode="append")
    DeltaTable(path).delete("id < 5")
    if checkpoint:
        DeltaTable(path).create_checkpoint()
        # Writers delete the commits before a checkpoint after 30 days.
        for commit in sorted((path / "_delta_log").glob("*.json"))[:-1]:
            commit.unlink()
    DeltaTable(path).update(updates={"label": "7"}, predicate="id = 30")
    DeltaTable(path).optimize.compact()


edit("plain")
edit("partitioned", ["year", "zip", "sold"])
edit("checkpoint", checkpoint=True)
edit("partitioned checkpoint", ["year", "zip"], checkpoint=True)
expected = {path.name: DeltaTable(path).to_pyarrow_table().sort_by("id").to_pylist() for path in folder.iterdir()}

write_deltalake(folder / "vectors allowed", rows(0, 8), configuration={"delta.enableDeletionVectors": "true"})
DeltaTable(folder / "vectors allowed").create_checkpoint()
expected["vectors allowed"] = rows(0, 8).to_pylist()
print(json.dumps(expected))
