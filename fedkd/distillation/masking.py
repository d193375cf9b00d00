"""A SHAP masker for tables with text or categories, which SHAP's own maskers cannot compare."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pandas as pd

from fedkd._utils.arrays import AnyArray, BoolArray


@dataclass(frozen=True, eq=False)
class TableMasker:
    """Replace the hidden cells of a row with those of each background row.

    Attributes:
        background: The rows that stand in for unknown values. The time is proportional to them.
        columns: The model's input columns. SHAP passes an array, so their order matters.
    """

    background: pd.DataFrame
    columns: list[str]

    @property
    def shape(self) -> tuple[int, int]:
        """The numbers of background rows and of columns."""
        return len(self.background), len(self.background.columns)

    def __call__(self, mask: BoolArray, row: AnyArray) -> tuple[AnyArray]:
        """Return the model's argument: the background, with the cells of ``row`` where ``mask``.

        Args:
            mask: Which columns are known, shape (num_columns,).
            row: The sample to explain, shape (num_columns,).
        """
        cells = np.where(mask, np.asarray(row, object), self.background.to_numpy(object))
        names = list(map(str, self.background.columns))
        return (cells[:, [names.index(name) for name in self.columns]],)
