"""Sources of texts: finds and reads what ``data.source`` names, a file or folder, a data set."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from fedkd._utils.files import list_files, suggest_path
from fedkd.data.catalog import DATA_ENV_VAR, CatalogEntry, load_catalog
from fedkd.data.generated import generate_moods
from fedkd.data.readers.cleaning import HOLD_OUT_HINT, clean_tables, to_class_name
from fedkd.data.readers.tables import SUFFIXES, ColumnNames, RawTable, Table
from fedkd.data.samples import format_truncated
from fedkd.data.vectors import CLASS_NAMES, DATASET_NAMES, generate_vectors
from fedkd.errors import DataError, expected, one_of

Points = dict[str, tuple[float, ...]]
_SHARD = re.compile(r"(.+)-\d{5}-of-(\d{5})(-[0-9a-f]+)?")
_PART = re.compile(r"part-\d{5}\b")
_SAVED_SPLITS, _SAVED = "dataset_dict.json", "state.json"
_SAVE_AS = {
    ".json": "a name that ends in .jsonl",
    **dict.fromkeys((".gz", ".zip", ".bz2", ".xz", ".zst"), "unpacking it"),
}


@dataclass(frozen=True)
class ResolvedSource:
    """A source that was found but not read.

    Attributes:
        name: what clients call the source, where it is their domain.
        spec: the source as the scenario spells it.
        files: the files of each split; none for a set of the hub or a generated one.
        hub: id of a data set on the Hugging Face hub.
        revision: commit of that data set.
        entry: its entry in the catalog of known data sets.
    """

    name: str
    spec: str
    files: Mapping[str, tuple[Path, ...]] = field(default_factory=dict)
    hub: str | None = None
    revision: str | None = None
    entry: CatalogEntry | None = None

    @property
    def has_default_columns(self) -> bool:
        """Whether its columns are called text and label, whatever the scenario's own are."""
        return self.entry is not None or self.spec.startswith("generated:")

    def origin(self, split: str) -> str:
        """Return what messages call the files of a split."""
        first, *others = self.files[split]
        name = f"{self.entry.folder}/{first.name}" if self.entry else str(first)
        return f"{name} and {len(others)} more" if others else name

    def input_files(self, splits: Collection[str] | None = None) -> dict[str, Path]:
        """Return the files of some splits, or of all, and of the label names, by what to call them.

        A data set of the hub has none: its commit says what it holds.
        """
        paths = [
            path
            for split, split_files in self.files.items()
            if splits is None or split in splits
            for path in split_files
        ]
        files = list_files([*paths, *paths[0].parent.glob("labels*.json")] if paths else [])
        place = self.entry.folder if self.entry else None
        return {f"{place}/{file.name}" if place else name: file for name, file in files.items()}

    def commit(self) -> dict[str, str]:
        """Return the commit of a data set from the hub by its spelling; nothing for files."""
        if self.hub is None:
            return {}
        from fedkd.data.readers.hub import HubId, hub_commit  # noqa: PLC0415  # imports datasets

        commit = hub_commit(HubId(self.spec, self.hub, self.revision))
        return {} if commit is None else {self.spec: commit}

    def file_stats(self) -> tuple[tuple[str, int, int], ...]:
        """Return path, time of change (ns) and size of every file, to notice that one changed."""
        stats = [(str(path), path.stat()) for path in self.input_files().values()]
        return tuple((path, stat.st_mtime_ns, stat.st_size) for path, stat in stats)


@dataclass(frozen=True)
class Source:
    """What a source holds.

    Attributes:
        name: as :class:`ResolvedSource` has it.
        tables: the splits that were read.
        class_names: the label names that the source declares, in order; None where only rows tell.
        values: a point on a line for each label name, where they are declared.
        coordinates: a point for each label name, where they are declared.
        warnings: sentences about what was dropped.
        splits: the names of all splits, read or not.
    """

    name: str
    tables: dict[str, Table]
    class_names: tuple[str, ...] | None
    values: Points | None
    coordinates: Points | None
    warnings: tuple[str, ...]
    splits: tuple[str, ...]


def resolve_sources(source: str | Sequence[str] | dict[str, str]) -> tuple[ResolvedSource, ...]:
    """Find every source that ``data.source`` names, without reading it.

    Paths are relative to the current directory. The name of a known data set comes before a path
    that is spelt the same; write ``./name`` for the path. Two sources with one name get numbers.

    Raises:
        DataError: there is no such source, or it has no training rows.
    """
    if isinstance(source, dict):
        paths = {split: Path(file).expanduser() for split, file in source.items()}
        if "train" not in paths:
            raise DataError(
                expected("data.source", source, "name a train file", "train = 'train.csv'")
            )
        files = {split: _split_files(path) for split, path in paths.items()}
        return (ResolvedSource(paths["train"].resolve().parent.name, str(source), files),)
    specs = (source,) if isinstance(source, str) else tuple(source)
    if not specs:
        raise DataError(expected("data.source", source, "name a source", "generated:moods"))
    repeated = [spec for place, spec in enumerate(specs) if spec in specs[:place]]
    if repeated:
        raise DataError(
            expected("data.source", repeated[0], "be named once", "another file in its place")
        )
    sources = [_locate_one(spec) for spec in specs]
    names = [source.name for source in sources]
    return tuple(
        replace(source, name=f"{source.name}-{names[: place + 1].count(source.name)}")
        if names.count(source.name) > 1
        else source
        for place, source in enumerate(sources)
    )


def read_source(
    located: ResolvedSource, columns: ColumnNames, splits: Sequence[str], seed: int = 0
) -> Source:
    """Read the splits of a source that are wanted and there; train must be.

    Args:
        located: the source as :func:`resolve_sources` found it.
        columns: which columns to read.
        splits: names of splits.
        seed: draws the generated sets of vectors; every other source is the same for any.

    Raises:
        DataError: the source cannot be fetched or read, or a column is missing.
    """
    if located.spec == "generated:moods":
        tables, labels, coordinates = generate_moods(columns)
        return Source(located.name, tables, labels, None, coordinates, (), tuple(tables))
    if located.spec.startswith("generated:"):
        sets = generate_vectors(located.name, columns, seed)
        return Source(located.name, sets, CLASS_NAMES, None, None, (), tuple(sets))
    if located.hub is not None:
        return _read_hub(located, columns, splits)
    raw = {
        split: _read_split(split, paths, located.origin(split), columns)
        for split, paths in located.files.items()
        if split in splits
    }
    names = _read_label_names(located, columns, raw["train"])
    return _as_source(located, columns, raw, names, tuple(located.files))


def read_table(
    path: Path, origin: str, columns: ColumnNames, class_names: Sequence[str] | None = None
) -> tuple[Table, tuple[str, ...]]:
    """Read a single file, and return its rows and warnings.

    Args:
        path: the file.
        origin: what messages call it.
        columns: which columns to read.
        class_names: the names that its labels may have; any where None.

    Raises:
        DataError: the file is unreadable, or its rows are not as they should be.
    """
    from fedkd.data.readers.files import read_files  # noqa: PLC0415  # imports pyarrow

    raw = {"rows": read_files([path], origin, columns)}
    tables, warnings = clean_tables(raw, {"rows": origin}, columns, class_names)
    return tables["rows"], warnings


def _read_split(split: str, paths: Sequence[Path], origin: str, columns: ColumnNames) -> RawTable:
    """Read the files of a split; whoever tests on a file without labels is told how to go on."""
    from fedkd.data.readers.files import read_files  # noqa: PLC0415  # imports pyarrow

    try:
        return read_files(paths, origin, columns)
    except DataError as error:
        if split == "test" and error.key == "data.label_column":
            error.add_hint(f"For a file without labels: {HOLD_OUT_HINT}.")
        raise


def _locate_one(spec: str) -> ResolvedSource:
    if not spec.strip():
        raise DataError(expected("data.source", spec, "name a source", "generated:moods"))
    if not spec.isprintable():  # "C:\\new" in a TOML file is C:, a line end and ew
        remedy = "'single quotes' around a path with backslashes, or / in their place"
        raise DataError(expected("data.source", spec, "hold no control characters", remedy))
    if spec.startswith("generated:"):
        name = spec.removeprefix("generated:")
        if name not in ("moods", *DATASET_NAMES):
            names = [f"generated:{other}" for other in ("moods", *DATASET_NAMES)]
            raise DataError(expected("data.source", spec, "be known", one_of(spec, names)))
        return ResolvedSource(name, spec)
    if spec.startswith("hub:"):
        name, _, revision = spec.removeprefix("hub:").partition("@")
        if not name or "@" in revision:
            raise DataError(expected("data.source", spec, "be a hub id", "hub:owner/name@revision"))
        return ResolvedSource(name.rsplit("/")[-1], spec, hub=name, revision=revision or None)
    if spec in load_catalog():
        return _locate_entry(load_catalog()[spec])
    path = Path(spec).expanduser()
    if path.is_file():
        _check_suffix(path)
        return ResolvedSource(path.stem, spec, {"train": (path,)})
    if path.is_dir():
        return ResolvedSource(path.resolve().name, spec, _find_splits(path))
    if similar := suggest_path(path):
        raise DataError(expected("data.source", spec, "be there", repr(similar)))
    raise DataError(
        expected(
            "data.source",
            spec,
            "be a file, a folder or a name of the catalog",
            f"a path relative to {Path.cwd()}, hub:owner/name, or "
            f"{one_of(spec, ['generated:moods', *load_catalog()])}",
        )
    )


def _locate_entry(entry: CatalogEntry) -> ResolvedSource:
    files = {split: (path,) for split, path in entry.local_files().items()}
    if "train" in files:
        return ResolvedSource(entry.name, entry.name, files, entry=entry)
    if entry.hub is None:
        raise DataError(
            expected("data.source", entry.name, "have its files at hand", entry.download_hint())
        )
    return ResolvedSource(
        entry.name, entry.name, hub=entry.hub, revision=entry.revision, entry=entry
    )


def _split_files(path: Path) -> tuple[Path, ...]:
    """Return the files of the split that a path names: itself, or those of a folder for training.

    A folder that ``save_to_disk`` wrote is read as a whole.
    """
    is_parts = path.is_dir() and not (path / _SAVED).is_file()
    return _find_splits(path)["train"] if is_parts else (path,)


def _find_splits(folder: Path) -> dict[str, tuple[Path, ...]]:
    """Return the files of each split.

    ``train.csv`` is the split "train"; ``train-00000-of-00002.parquet``, also in a folder ``data``,
    is a part of it, and so are all files that Spark calls ``part-00000-…``. What ``save_to_disk``
    wrote is read as it was saved.
    """
    if (folder / _SAVED).is_file():
        return {"train": (folder,)}
    if (folder / _SAVED_SPLITS).is_file():
        return _with_train(folder, {p.parent.name: (p.parent,) for p in folder.glob(f"*/{_SAVED}")})
    parts = sorted(
        path for path in folder.glob("[!.]*") if path.suffix.lower() in SUFFIXES and path.is_file()
    )
    if parts and all(_PART.match(path.name) for path in parts):
        return {"train": tuple(parts)}
    if not parts and (folder / "data").is_dir():
        return _find_splits(folder / "data")
    files: dict[str, list[Path]] = {}
    for path in parts:
        shard = _SHARD.fullmatch(path.stem)
        others = files.setdefault(shard[1] if shard else path.stem, [])
        if others and not (shard and _SHARD.fullmatch(others[0].stem)):
            raise DataError(
                expected(
                    f"files of split {path.stem!r} in {folder}",
                    [others[0].name, path.name],
                    "be one",
                    "removing one, or data.source = { train = '…', test = '…' }",
                )
            )
        others.append(path)
    for split, paths in files.items():
        shard = _SHARD.fullmatch(paths[0].stem)
        if shard and len(paths) != int(shard[2]):
            relation = f"be all {int(shard[2])} parts"
            raise DataError(
                expected(f"files of split {split!r}", len(paths), relation, "fetching the others")
            )
    return _with_train(folder, {split: tuple(paths) for split, paths in files.items()})


def _with_train(folder: Path, files: dict[str, tuple[Path, ...]]) -> dict[str, tuple[Path, ...]]:
    """Return the files of each split; raise :class:`DataError` where none are for training."""
    if "train" in files:
        return files
    remedy = "train.csv, train.jsonl or train.parquet in it, or a list of its files"
    named = {
        split: str(paths[0])
        for split in ("train", "test")
        for name, paths in files.items()
        if split in name.lower()
    }
    if "train" in named:
        tables = ", ".join(f"{split} = {path!r}" for split, path in named.items())
        remedy = f"data.source = {{ {tables} }}"
    held = format_truncated(sorted(p.name for p in folder.iterdir())) or "nothing"
    relation = f"hold a train file, such as train.csv; it holds {held}"
    raise DataError(expected("data.source", str(folder), relation, remedy))


def _check_suffix(path: Path) -> None:
    if path.suffix.lower() not in SUFFIXES:
        remedy = _SAVE_AS.get(path.suffix.lower(), "saving it as a csv file")
        relation = f"end in {', '.join(SUFFIXES)}"
        raise DataError(expected("data.source", str(path), relation, remedy))


def _read_label_names(
    located: ResolvedSource, columns: ColumnNames, table: RawTable
) -> tuple[str, ...] | None:
    """Return the names in labels_<column>.json or labels.json beside the train file."""
    if columns.label is None:
        return None
    folder = located.files["train"][0].parent
    path = folder / f"labels_{columns.label}.json"
    if not path.is_file():
        # labels.json belongs to the column `label`, so it says nothing of another one beside it.
        if columns.label != "label" and "label" in table.columns:
            return None
        path = folder / "labels.json"
    return read_class_names(path) if path.is_file() else None


def read_class_names(path: Path) -> tuple[str, ...]:
    """Return the label names of a JSON file; raises :class:`DataError` where it lists none."""
    try:
        names = json.loads(path.read_bytes())
    except ValueError as error:
        raise DataError(expected("label file", str(path), "be JSON", "mending it")) from error
    is_plain = isinstance(names, list) and not any(isinstance(n, dict | list) for n in names)
    labels = tuple(map(to_class_name, names)) if is_plain else ()
    if not labels or not all(labels) or len(set(labels)) != len(labels):
        raise DataError(
            expected("label file", str(path), "list different names", '["negative", "positive"]')
        )
    return labels


def _as_source(
    located: ResolvedSource,
    columns: ColumnNames,
    raw: dict[str, RawTable],
    class_names: tuple[str, ...] | None,
    splits: tuple[str, ...],
) -> Source:
    """Return what was read, its rows cleaned, with what the catalog knows of its labels.

    Args:
        located: the source as it was found.
        columns: which columns were read.
        raw: the splits that were read.
        class_names: names in the label file beside them.
        splits: the names of all splits.
    """
    entry = located.entry
    known = entry if entry and columns.label in ("label", entry.hub_label) else None
    class_names, classes = class_names or (known.labels if known else None), raw["train"].classes
    if class_names is not None and classes is not None and len(class_names) == len(classes):
        # The hub may spell the same classes in another way.
        raw = {split: replace(table, classes=class_names) for split, table in raw.items()}
    class_names = class_names or classes
    origins = {
        split: located.origin(split) if located.files else f"{located.hub}:{split}" for split in raw
    }
    tables, warnings = clean_tables(raw, origins, columns, class_names)
    values, coordinates = (known.points, known.coordinates) if known else (None, None)
    return Source(located.name, tables, class_names, values, coordinates, warnings, splits)


def _read_hub(located: ResolvedSource, columns: ColumnNames, splits: Sequence[str]) -> Source:
    from fedkd.data.readers.hub import HubId, read_hub  # noqa: PLC0415  # imports datasets

    entry = located.entry
    if entry is not None and columns.label == "label":
        columns = replace(columns, label=entry.hub_label)
    hub = HubId(located.spec, str(located.hub), located.revision)
    raw, names = read_hub(hub, columns, splits, None if entry is None else entry.download_hint())
    source = _as_source(located, columns, raw, None, names)
    if entry is None:
        return source
    note = (
        f"{entry.name} comes from the hub ({located.hub}), which may hold other rows than "
        f"${DATA_ENV_VAR}/{entry.folder}"
    )
    return replace(source, warnings=(note, *source.warnings))
