"""Bind a brought teacher to its site: the user's samples, and the numbering of its classes.

Whoever prepares a run derives both once, with :func:`describe_site`, and stores them in the
client's directory. :func:`load_site_teacher` then gives every later caller the same teacher.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

import pandas as pd

from fedkd._utils.file_hashes import modification_stamp
from fedkd._utils.files import read_json_or_none, write_json
from fedkd.data.schema.categories import category_name
from fedkd.data.types.base import Inputs
from fedkd.data.types.table import TableRows
from fedkd.models.tabular.user_rows import Layout, RowFormat
from fedkd.models.teachers.base import ORIGINALS_FILE, SITE_FILE, PretrainedTeacher
from fedkd.models.teachers.fitted_categories import known_categories
from fedkd.models.teachers.originals import Originals, SiteSamples


@dataclass(frozen=True)
class BroughtSite:
    """What one site's teacher needs in a run.

    Attributes:
        samples: The site's samples and their format.
        numbering: As in :class:`~fedkd.models.teachers.base.TeacherSite`.
    """

    samples: SiteSamples
    numbering: tuple[str, ...] = ()

    def bind(self, teacher: PretrainedTeacher) -> PretrainedTeacher:
        """Return the teacher at this site."""
        return teacher.at_site(numbering=self.numbering, samples=lambda: self.samples)

    def for_run(self, scored: Inputs) -> BroughtSite:
        """Keep only the private rows that the run will ask about."""
        private = self.samples.private and self.samples.private.select(scored.content_keys())
        return replace(self, samples=replace(self.samples, private=private))

    def write(self, folder: Path, public_folder: Path) -> None:
        """Store it in a client's directory, and the public rows beside the transfer set."""
        samples = self.samples
        layout = samples.format and samples.format.model_dump(mode="json")
        values = {"format": layout, "gapless": samples.gapless, "numbering": self.numbering}
        write_json(folder / SITE_FILE, values | {"categories": samples.categories})
        if samples.private is not None:
            samples.private.write(folder / ORIGINALS_FILE)
        if samples.public is not None and not (public_folder / ORIGINALS_FILE).is_file():
            samples.public.write(public_folder / ORIGINALS_FILE)


def describe_site(
    train: Inputs,
    transfer: Inputs,
    layout: Layout,
    own: Sequence[Originals | None],
    public: Originals | None,
    *,
    categories: Collection[str],
) -> SiteSamples:
    """Derive how a site's teacher gets its samples.

    Args:
        train: The site's training samples, which may be empty.
        transfer: The transfer set, or its placeholders.
        layout: The columns of the site's table, or else of the public one, if either is known.
        own: The rows of each split of the site's table.
        public: The real samples of the transfer set.
        categories: The result of :func:`known_spellings` for this teacher.
    """
    parts = [part for part in own if part is not None]
    private = None
    if parts:
        alike = [part.frame for part in parts if part.frame.dtypes.equals(parts[0].frame.dtypes)]
        frame = pd.concat(alike)
        private = replace(parts[0], frame=frame[~frame.index.duplicated()])
    rows = train if len(train) else transfer
    if not isinstance(rows, TableRows):
        return SiteSamples(private=private, public=public)
    # The dtype `category` is applied last, with the site's own categories.
    plain = {n: c._replace(dtype=None) if c.dtype == "category" else c for n, c in layout.items()}
    plain = {n: c._replace(dtype="str") if any(c.spellings) else c for n, c in plain.items()}
    arrays = rows.with_special_numbers(words=True).arrays() if len(train) else {}
    gapless = [name for name, cells in arrays.items() if not (pd.isna(cells) | (cells == "")).any()]
    return SiteSamples(RowFormat.fit(rows, plain), gapless, private, public, sorted(categories))


def known_spellings(teachers: Iterable[PretrainedTeacher]) -> set[str]:
    """Return the words for a gap, such as "None", that any teacher knows as a category."""
    from fedkd.models.teachers.model_teacher import ModelTeacher  # noqa: PLC0415  # slow import

    distinct = {teacher.model_dump_json(): teacher for teacher in teachers}.values()
    models = (t.open().model for t in distinct if isinstance(t, ModelTeacher) and t.kind)
    known = (cell for model in models for own in known_categories(model) for cell in own)
    return {cell for cell in known if isinstance(cell, str) and cell and not category_name(cell)}


def load_site_teacher(
    teacher: PretrainedTeacher, folder: Path, public_folder: Path, **site: Any
) -> PretrainedTeacher:
    """Bind a teacher to what :meth:`BroughtSite.write` stored, and to further ``site`` values."""
    values = read_json_or_none(folder / SITE_FILE)
    if values is None:
        return teacher.at_site(**site)
    samples = _StoredSamples(values, (folder, public_folder))
    return teacher.at_site(numbering=tuple(values["numbering"]), samples=samples, **site)


@dataclass
class _StoredSamples:
    """Reads a site's samples on first use, or to send them to a machine that lacks the files."""

    values: Mapping[str, Any]
    folders: tuple[Path, Path]

    @cached_property
    def _samples(self) -> SiteSamples:
        values = self.values
        layout = values["format"] and RowFormat.model_validate(values["format"])
        private, public = map(_read_originals, self.folders)
        return SiteSamples(layout, values["gapless"], private, public, values["categories"])

    def __call__(self) -> SiteSamples:
        return self._samples

    def __getstate__(self) -> dict[str, Any]:
        return {"_samples": self._samples, **vars(self)}


def _read_originals(folder: Path) -> Originals | None:
    file = folder / ORIGINALS_FILE
    return _read_once(file, modification_stamp(file)) if file.is_file() else None


@lru_cache(maxsize=2)  # All simulated clients share the public rows.
def _read_once(file: Path, stamp: object) -> Originals | None:
    return Originals.read(file)
