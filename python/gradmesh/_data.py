"""Converts arrays and tables to the files that the server reads, and its result files to tables."""

import json
import os
from collections.abc import Mapping
from importlib.util import find_spec
from typing import IO, Any

import numpy as np
import pandas as pd
from numpy.typing import ArrayLike, NDArray

from ._errors import InvalidParametersError

type InMemory = NDArray[Any] | pd.DataFrame | tuple[ArrayLike | pd.DataFrame, ArrayLike] | Mapping[str, ArrayLike]
type Data = str | os.PathLike[str] | InMemory
"""A dataset's name, path or URL; an array of inputs; a pair of inputs and labels; arrays by column name; or a table."""


def table_format() -> str:
    """Returns the extension of the files in which tables travel. Parquet is much faster, but pandas needs pyarrow for it."""
    return "parquet" if find_spec("pyarrow") else "jsonl"


def write_data(data: InMemory, file: IO[bytes]) -> tuple[str, list[str] | None]:
    """Writes the data. Returns the file's extension, and the label columns if a table came with separate labels."""
    if isinstance(data, pd.DataFrame):
        return _write_table(data, file), None
    if isinstance(data, tuple):
        if len(data) != 2:
            raise InvalidParametersError(f"a tuple of data must be (inputs, labels), but it has {len(data)} items")
        inputs, labels = data
        if isinstance(inputs, pd.DataFrame):
            table, names = _with_labels(inputs, _array("y", labels))
            return _write_table(table, file), names
        data = {"x": inputs, "y": labels}
    columns = data if isinstance(data, Mapping) else {"x": data}
    arrays: dict[str, Any] = {name: _array(name, values) for name, values in columns.items()}
    _check_lengths({name: len(array) for name, array in arrays.items()})
    np.savez(file, **arrays)
    return "npz", None


def read_table(file: IO[bytes], extension: str) -> pd.DataFrame:
    """Reads the result of `predict` or `features`. A cell with several values becomes an array."""
    file.seek(0)
    if extension == "parquet":
        return pd.read_parquet(file)
    return pd.DataFrame({name: _cell(value) for name, value in json.loads(line).items()} for line in file).pipe(_with_float_scores)


def _cell(value: Any) -> Any:
    if not isinstance(value, list):
        return value
    # JSON writes NaN as null.
    return np.array([np.nan if item is None else item for item in value])


def _with_float_scores(table: pd.DataFrame) -> pd.DataFrame:
    """Restores the type of scores and features, which JSON does not record."""
    for name in table.columns.difference(["id", "prediction", "label"]):
        # A column that was kept from the data has single values.
        if isinstance(table[name].iloc[0], np.ndarray):
            table[name] = [np.asarray(cell, np.float32) for cell in table[name]]
    return table


def _array(name: str, values: object) -> NDArray[Any]:
    try:
        array = np.asarray(values)
        if array.dtype == object:
            if pd.isna(array).any():
                raise ValueError("it has missing values")
            if len({isinstance(item, str) for item in array.flat}) > 1:
                raise ValueError("it mixes strings with other values")
            array = np.array(array.tolist())
    except ValueError as error:
        raise InvalidParametersError(f"{name} cannot be converted to an array: {error}") from None
    if array.ndim == 0 or array.dtype.kind not in "biufUS":
        raise InvalidParametersError(
            f"{name} must be an array of numbers or strings with one row per sample, not a {type(values).__name__} "
            f"of type {array.dtype} and shape {array.shape}"
        )
    return array


def _check_lengths(lengths: Mapping[str, int]) -> None:
    if not any(lengths.values()):
        raise InvalidParametersError("the data has no samples")
    if len(set(lengths.values())) > 1:
        sizes = ", ".join(f"{name} has {length}" for name, length in lengths.items())
        raise InvalidParametersError(f"all arrays must have the same number of samples, but {sizes}")


def _with_labels(inputs: pd.DataFrame, labels: NDArray[Any]) -> tuple[pd.DataFrame, list[str]]:
    """Appends the labels by position, as scikit-learn pairs them, and not by index."""
    _check_lengths({"x": len(inputs), "y": len(labels)})
    columns = labels.reshape(len(labels), -1).T
    names = ["label"] if len(columns) == 1 else [f"label_{index}" for index in range(len(columns))]
    if taken := [name for name in names if name in inputs.columns]:
        raise InvalidParametersError(f"the inputs already have a column {taken[0]!r}; drop it, or pass only the table with label=NAME")
    return inputs.assign(**dict(zip(names, columns, strict=True))), names


def _write_table(table: pd.DataFrame, file: IO[bytes]) -> str:
    _check_lengths({"x": len(table)})
    table = table.rename(columns=str)
    extension = table_format()
    try:
        if extension == "parquet":
            table.to_parquet(file, index=False)
        else:
            table.to_json(file, orient="records", lines=True, double_precision=15, date_format="iso")
    except (TypeError, ValueError, NotImplementedError) as error:
        raise InvalidParametersError(f"the table cannot be converted: {error}") from None
    return extension
