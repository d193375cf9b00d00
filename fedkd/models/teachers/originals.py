"""Give a brought teacher the user's own samples, instead of those that fedkd has parsed.

Parsing strips texts, reads "None" as a gap and forgets headings and dtypes, but the teacher was
fitted on the user's table. A real sample is therefore looked up by its content key among the
:class:`Originals`. A generated one is written in the site's own format.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, Self

import numpy as np
import pandas as pd
import pyarrow as pa

from fedkd._utils.arrays import BoolArray
from fedkd._utils.files import atomic_open
from fedkd.data.types.base import Inputs
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import TextPairs, Texts
from fedkd.models.tabular.user_rows import RowFormat
from fedkd.text import NA_MARKERS

Origin = Literal["frame", "array", "file"]
GAP_WORDS = NA_MARKERS | {"n/a"}  # as for `pandas.read_csv`
_KEY = "\0key"
_METADATA = b"fedkd"


@dataclass(frozen=True)
class UserSamples:
    """Samples in the forms that a teacher may need.

    Attributes:
        given: What a function gets: a list of texts or images, a DataFrame, an array or a tensor.
        table: All of their columns, for a model that was fitted on named ones.
        input_columns: The headings of the student's inputs in that table.
        are_exact: Whether the cells come from the user's DataFrame. A file can be read in
            several ways, so the model is then asked how it spells its categories.
        has_parsed_gaps: Whether a gap may stand for a category such as "None".
    """

    given: Any
    table: pd.DataFrame | None = None
    input_columns: Sequence[Any] = ()
    are_exact: bool = True
    has_parsed_gaps: bool = False


@dataclass(frozen=True, eq=False)
class Originals:
    """Rows of a user's table.

    Attributes:
        frame: Their cells, under fedkd's names of the columns. The index has the content key of
            each parsed row. A row under "" has typical cells, for columns that are no inputs.
        headings: The user's heading of each column.
        origin: How the user passed the table.
    """

    frame: pd.DataFrame
    headings: Mapping[str, Any] = field(default_factory=dict)
    origin: Origin = "file"

    @classmethod
    def of_keys(cls, inputs: Inputs, texts: Mapping[int, str] = {}) -> Self:
        """Record which samples are real, with any ``texts`` that parsing has changed, by index."""
        frame = pd.DataFrame(index=pd.Index(list(inputs.content_keys())))
        if texts:
            frame["text"] = [texts.get(index, text) for index, text in enumerate(inputs)]
        return cls(frame[~frame.index.duplicated()])

    def select(self, keys: Collection[str]) -> Self:
        """Return the rows with these content keys, and the typical one."""
        return replace(self, frame=self.frame[self.frame.index.isin([*keys, ""])])

    def write(self, path: Path) -> None:
        """Save the rows with their dtypes. Cells that Arrow cannot hold become strings."""
        frame = self.frame.copy(deep=False)
        objects = {}
        for name in frame.columns[frame.dtypes == np.dtype(object)]:
            objects[name] = any(cell is None for cell in frame[name][frame[name].isna()][:1])
        for name in frame.select_dtypes(exclude=["number", "bool"]):
            try:
                pa.array(frame[name])
            except pa.ArrowException:
                frame[name] = frame[name].astype(str).where(frame[name].notna())
        frame.attrs = {}
        table = pa.Table.from_pandas(frame.rename_axis(_KEY), preserve_index=True, nthreads=1)
        own = json.dumps([self.headings, self.origin, objects])
        table = table.replace_schema_metadata({**table.schema.metadata, _METADATA: own})
        with atomic_open(path, 0o600) as file, pa.ipc.new_stream(file, table.schema) as writer:
            writer.write_table(table)

    @classmethod
    def read(cls, path: Path) -> Self | None:
        """Invert :meth:`write`, or return None if there is no such file."""
        if not path.is_file():
            return None
        table = pa.ipc.open_stream(path.read_bytes()).read_all()
        headings, origin, objects = json.loads(table.schema.metadata[_METADATA])
        frame = table.to_pandas(use_threads=False)
        for name, has_none in objects.items():  # scikit-learn tells None from NaN.
            cells = frame[name].astype(object)
            frame[name] = cells.where(cells.notna(), None if has_none else np.nan)
        return cls(frame, headings, origin)


@dataclass(frozen=True, eq=False)
class SiteSamples:
    """How one site's teacher gets its samples. Without any attribute, it gets the parsed ones.

    Attributes:
        format: The columns of the site's table, in its order and with its spellings.
        gapless: The inputs that are never missing at the site.
        private: The site's own rows, as far as the teacher may see them.
        public: The real samples of the transfer set.
        categories: The words such as "None" that this teacher knows. In a file, others are gaps.
    """

    format: RowFormat | None = None
    gapless: Sequence[str] = ()
    private: Originals | None = None
    public: Originals | None = None
    categories: Sequence[str] = ()

    def restore(self, inputs: Inputs, *, are_private: bool) -> UserSamples:
        """Return the user's form of parsed samples.

        Args:
            inputs: Real or generated samples.
            are_private: Whether they are rows of a site. Only then are its own looked up, since a
                public row may equal a private one in all inputs, but not in its ID.
        """
        source = self.private if are_private else self.public
        if isinstance(inputs, TableRows) and self.format is None:
            frame = inputs.to_python()
            return UserSamples(frame, frame, list(frame), are_exact=False, has_parsed_gaps=True)
        if not isinstance(inputs, TableRows | Texts | TextPairs):
            return UserSamples(inputs.to_python())
        rows = np.full(len(inputs), -1)
        if source is not None:
            rows = source.frame.index.get_indexer(pd.Index(list(inputs.content_keys())))
        is_real = rows >= 0
        built = self._build(inputs, is_real | are_private)
        table = {}
        for name in self._columns(built):
            has_cells = source is not None and name in source.frame and is_real.any()
            cells = built[name] if name in built else self._typical(name, len(inputs))
            if source and has_cells and (are_private or name not in built or self._suits(name)):
                own = source.frame[name].iloc[rows[is_real]].set_axis(np.flatnonzero(is_real))
                if source.origin == "file" and isinstance(inputs, TableRows):
                    own = own.mask(own.isin(GAP_WORDS.difference(self.categories)))
                cells = own if is_real.all() else _merge(own, cells[~is_real])
            table[name] = _cast(cells, self._like(name))
        return self._present(pd.DataFrame(table), inputs)

    @cached_property
    def _tables(self) -> list[Originals]:
        return [own for own in (self.private, self.public) if own and len(own.frame.columns)]

    def _columns(self, built: pd.DataFrame) -> list[str]:
        """Return all columns, in the order of the site's table."""
        ordered = [name for name, _ in self.format.columns] if self.format else []
        others = (name for own in self._tables for name in own.frame)
        return list(dict.fromkeys([*ordered, *others, *built]))

    def _build(self, inputs: Inputs, is_real: BoolArray) -> pd.DataFrame:
        """Write the inputs in the site's format. A generated row has no gap where it has none."""
        if isinstance(inputs, Texts | TextPairs):
            return pd.DataFrame(list(inputs), columns=list(inputs.columns))
        assert self.format is not None and isinstance(inputs, TableRows)
        names = list(inputs.columns)
        frame = self.format.to_frame(inputs)[names]
        if self.gapless and not is_real.all():
            filled = self.format.updated(self.gapless, fills_missing=True).to_frame(inputs)
            for name in self.gapless:
                frame[name] = _merge(frame[name][is_real], filled[name][~is_real])
        return frame

    def _like(self, name: str) -> pd.Series | None:
        """Return cells with the dtype that a column has at the site, or else in the public set."""
        return next((own.frame[name] for own in self._tables if name in own.frame), None)

    def _typical(self, name: str, count: int) -> pd.Series:
        own = next(own for own in reversed(self._tables) if name in own.frame)
        return own.frame[name].loc[[""] * count].reset_index(drop=True)

    def _suits(self, name: str) -> bool:
        """Tell whether a public column is written as at the site. If not, it is written again."""
        site = self.private
        column = self.format.inputs.get(name) if self.format else None
        if not (site and self.public and column and name in site.frame):
            return True
        cells = self.public.frame[name]
        if _kind(cells) != _kind(site.frame[name]):
            return False
        if _kind(cells) != "O" or not column.strings:
            return True
        is_guessed = self.public.origin == "file" and site.origin != "file"
        return not is_guessed and bool(cells.isin(column.strings).any())

    def _present(self, frame: pd.DataFrame, inputs: Inputs) -> UserSamples:
        """Give the columns the user's headings, and choose what a function gets."""
        names = list(getattr(inputs, "columns", ()))
        headings = {n: heading for own in self._tables[::-1] for n, heading in own.headings.items()}
        table = frame.rename(columns=headings)
        own = [headings.get(name, name) for name in frame if name in names]
        origin = self._tables[0].origin if self._tables else None
        given: Any
        if isinstance(inputs, TableRows):
            # A function never gets a cell of a private row that is no input.
            public = self.public.frame.columns if self.public else ()
            given = table.loc[:, frame.columns.isin([*names, *public])]
            given = np.array(given) if origin == "array" else given
        else:
            texts = [frame[name].tolist() for name in names]
            given = list(zip(*texts, strict=True)) if len(names) > 1 else texts[0]
        return UserSamples(given, table, own, origin in ("frame", "array"), origin is None)


def _kind(cells: pd.Series) -> str:
    """Tell numbers ("f"), booleans, dates and strings ("O") apart, also within categories."""
    kind: str = getattr(cells.dtype, "categories", cells).dtype.kind
    return "f" if kind in "iuf" else "O" if kind in "OU" else kind


def _merge(first: pd.Series, second: pd.Series) -> pd.Series:
    """Interleave two parts of a column by their index."""
    parts = [part for part in (first, second) if len(part)]
    if len({part.dtype for part in parts}) > 1:
        parts = [part.astype(object) for part in parts]
        return pd.concat(parts).sort_index().infer_objects()
    return pd.concat(parts).sort_index()


def _cast(cells: pd.Series, like: pd.Series | None) -> pd.Series:
    """Give cells the dtype of others, unless that would change one. New categories come last."""
    if like is None or cells.dtype == like.dtype:
        return cells
    if isinstance(like.dtype, pd.CategoricalDtype):
        known = list(like.dtype.categories)
        by_text = {str(category): category for category in known}  # such as intervals
        cells = cells.astype(object).map(lambda cell: by_text.get(str(cell), cell))
        new = pd.Index(cells.dropna().unique(), object).difference(known, sort=False)
        dtype = pd.CategoricalDtype([*known, *new], like.dtype.ordered) if len(new) else like.dtype
        return cells.astype(dtype)
    with suppress(TypeError, ValueError, OverflowError):
        cast = cells.astype(like.dtype)
        is_equal = (cast.astype(object) == cells.astype(object)) | (cast.isna() & cells.isna())
        if is_equal.all() or like.dtype.kind == cells.dtype.kind == "f":
            return cast
    return cells
