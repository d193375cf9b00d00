"""Reader for the files of Stata and SAS.

pandas has readers too, but in a transport file they turn 0 into 5e-79, leave dates as numbers and
can lose the last row. They also refuse Stata's value labels unless all are distinct.

Stata's value labels are read, and its ``.a`` to ``.z`` are missing. SAS's format catalogs are
not read.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pyreadstat

from fedkd.data.readers.rows import pack_stored
from fedkd.data.readers.tables import ColumnNames, RawTable

_READERS: dict[str, Callable[..., Any]] = {
    ".dta": pyreadstat.read_dta,
    ".xpt": pyreadstat.read_xport,
    ".sas7bdat": pyreadstat.read_sas7bdat,
}


def read_statistical_file(path: Path, origin: str, columns: ColumnNames) -> RawTable:
    """Read the selected variables. A value that has a label is replaced by it."""
    try:
        variables, metadata = _READERS[path.suffix.lower()](str(path), output_format="dict")
    except (pyreadstat.ReadstatError, pyreadstat.PyreadstatError) as error:
        raise ValueError(str(error)) from error
    names = list(variables)
    values = {}
    for key, index in columns.find(names, origin).items():
        cells = variables[names[index]]
        if metadata.readstat_variable_types[names[index]] == "float":
            cells = [_shorten_float(cell) if isinstance(cell, float) else cell for cell in cells]
        if labels := metadata.variable_value_labels.get(names[index]):
            cells = [labels.get(cell) or cell for cell in cells]
        values[key] = pack_stored(cells, columns)
    return RawTable(tuple(columns.name(names)), values)


def _shorten_float(cell: float) -> float:
    """Undo the widening of a 32-bit float, which makes 0.10000000149 of 0.1."""
    return float(str(np.float32(cell)))
