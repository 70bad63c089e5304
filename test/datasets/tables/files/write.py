"""Writes the files in this folder, which Node.js cannot write. The unit tests read them, and the fuzzer damages them."""

import io
import zipfile
from pathlib import Path

import pandas as pd
import pyarrow as pa

folder = Path(__file__).parent
frame = pd.DataFrame({"x": [i / 4 for i in range(12)], "city": ["Köln", 'a "b"', None] * 4, "label": [0, 1] * 6})
for extension in ["zip", "bz2", "xz"]:
    frame.to_csv(folder / f"table.csv.{extension}", index=False)
(folder / "table.csv.zst").write_bytes(pa.compress(frame.to_csv(index=False).encode(), "zstd", asbytes=True))
frame.astype({"city": "category"}).to_feather(folder / "lz4.feather", chunksize=8)
frame.to_feather(folder / "zstd.feather", compression="zstd")

# Without compression, damage reaches the XML parser.
workbook = io.BytesIO()
frame.to_excel(workbook, index=False)
with zipfile.ZipFile(workbook) as source, zipfile.ZipFile(folder / "table.xlsx", "w") as target:
    for name in source.namelist():
        if not name.startswith(("docProps/", "xl/theme/")):
            target.writestr(name, source.read(name))

# XlsxWriter stores 0 as the result of a formula, unless it is given one.
with pd.ExcelWriter(folder / "report.xlsx", engine="xlsxwriter") as writer:
    writer.book.add_worksheet("Note").write_column(0, 0, ["Sales by region", "Compiled in March"])
    index = pd.MultiIndex.from_product([["north", "south"], [1, 2, 3]], names=["region", "month"])
    pd.DataFrame({"sold": range(6), "twice": [f"=2*C{row}" for row in range(2, 8)]}, index).to_excel(writer, sheet_name="Sales")
    writer.sheets["Sales"].write("E1", "half")
    for row in range(6):
        writer.sheets["Sales"].write_formula(row + 1, 4, f"=C{row + 2}/2", None, row / 2)
