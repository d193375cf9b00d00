"""The memory-mapped format of a table in a run directory or a client's state.

Jobs use :meth:`TableRows.write` instead. They are untrusted, and with codes a small one could stand
for any amount of text.
"""

from __future__ import annotations

import json
from typing import IO

import numpy as np

from fedkd._utils.columns import Coded
from fedkd.data.schema import DataSchema
from fedkd.data.types.table import TableRows

FORMAT_NAME = "coded table"
_WORD = 8  # bytes of the header's length, and the alignment of the arrays


def write_table(rows: TableRows, file: IO[bytes]) -> None:
    """Write a JSON header with the rows' own categories, then the numbers, codes and row hashes."""
    strings = [cells.coded for cells in rows.strings]
    values = [cells.values.tolist() for cells in strings]
    header = json.dumps({"num_rows": len(rows), "values": values, **rows.schema}).encode()
    header += b" " * (-len(header) % _WORD)
    file.write(len(header).to_bytes(_WORD, "little") + header)
    file.write(np.asarray(rows.numbers, "<f8").ravel("F").data)
    file.writelines(cells.codes.astype("<i4").data for cells in strings)
    file.write(rows.hashes.tobytes())


def read_table(buffer: memoryview) -> TableRows:
    """Invert :func:`write_table` without copying. Raise ``ValueError`` if it is truncated."""
    offset = _WORD + int.from_bytes(buffer[:_WORD], "little")
    header = json.loads(bytes(buffer[_WORD:offset]))
    columns = tuple(header["columns"])
    categorical = tuple(header["categorical"])
    num_rows = header["num_rows"]
    width = len(columns) - len(categorical)
    numbers = np.frombuffer(buffer, "<f8", num_rows * width, offset).reshape(width, num_rows).T
    offset += numbers.nbytes
    strings = []
    for values in header["values"]:
        codes = np.frombuffer(buffer, "<i4", num_rows, offset)
        strings.append(Coded(np.array(values, object), codes))
        offset += codes.nbytes
    schema = DataSchema.model_validate(header["data_schema"]) if "data_schema" in header else None
    rows = TableRows(columns, categorical, numbers, tuple(strings), schema)
    return rows.with_hashes(np.frombuffer(buffer, "S32", num_rows, offset))
