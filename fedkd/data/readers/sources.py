"""Resolution and reading of ``data.source``: local files, and Hub, catalog or synthetic data."""

import json
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from fedkd._utils.file_access import check_access, suggest_path
from fedkd._utils.files import list_files
from fedkd._utils.folder_names import from_folder_name
from fedkd._utils.logs import is_printable
from fedkd._utils.nesting import parse_json
from fedkd._utils.session import current_session
from fedkd.columns.typical_names import describe_text_column, find_text_column
from fedkd.data.bins import bin_names
from fedkd.data.catalog.download import fetch_dataset
from fedkd.data.catalog.recipes import (
    Recipe,
    dataset_name,
    find_dataset,
    load_catalog,
    unknown_name_error,
)
from fedkd.data.readers.cleaning import HOLD_OUT_HINT, clean_tables, to_class_name
from fedkd.data.readers.exports import resolve_votes
from fedkd.data.readers.generated import generate_moods
from fedkd.data.readers.hub import hub_commit, open_hub
from fedkd.data.readers.images import METADATA_FILES, find_images
from fedkd.data.readers.tables import (
    IMPORTED_SUFFIXES,
    NPZ_SUFFIX,
    SUFFIXES,
    AllColumns,
    ColumnNames,
    RawTable,
    Table,
)
from fedkd.data.readers.vectors import (
    BUILT_IN_INPUT_TYPES,
    BUILT_IN_PREFIXES,
    CLASS_NAMES,
    SOURCES,
    find_npz_splits,
    generate_vectors,
)
from fedkd.data.samples import format_truncated
from fedkd.errors import DataError, closest

Points = dict[str, tuple[float, ...]]
_Reader = Callable[[ColumnNames], RawTable]
_SHARD = re.compile(r"(.+)-\d{5}-of-(\d{5})(-[0-9a-f]+)?")
_SPARK_PART = re.compile(r"part-\d{5}\b")
_SPLIT_NAME = re.compile(r"(?<![a-z])(train|test)(ing|set)?(?![a-z])", re.IGNORECASE)
_SPLIT_DIR = re.compile(r"(?:.*[_-])?(train|test)(ing)?([_-]?(set|data|images))?", re.IGNORECASE)
_DATASET_DICT_MARKER = "dataset_dict.json"
_DATASET_MARKER = "state.json"
_COMPRESSED = (".gz", ".zip", ".bz2", ".xz", ".zst")
_METADATA_NAME = re.compile(r"labels(_.*)?|metadata")
_RECORDS = re.compile(r"\s*(\[\s*\{|\{.*\}\s*\n\s*\{)")
_TEXT_KEY = "data.text_column"
_NUM_PROBED_BYTES = 2**20  # must cover the first line of JSON Lines


@dataclass(frozen=True)
class ResolvedSource:
    """A data source that has been located but not yet read.

    Attributes:
        name: Short name, used as the domain with ``data.domain_column = "source"``.
        spec: The source as written in the scenario.
        files: Files of each split. Empty for Hub and built-in datasets.
        entry: Recipe, if this is a named dataset.
        tables: The Arrow table of each split, if the data are in memory.
        key: The name of the Python argument that it was passed as, if any.
        finds_text: Whether its texts may have another heading than the selected one.
    """

    name: str
    spec: str
    files: Mapping[str, tuple[Path, ...]] = field(default_factory=dict)
    entry: Recipe | None = None
    tables: Mapping[str, Any] = field(default_factory=dict)
    key: str | None = None
    finds_text: bool = False

    @property
    def has_default_columns(self) -> bool:
        """Whether this is a built-in dataset whose columns are "text" and "label"."""
        return not self.entry.sites if self.entry else self.spec.startswith(BUILT_IN_PREFIXES)

    @property
    def title(self) -> str:
        """How messages refer to the whole source."""
        return f"`{self.key}`" if self.key else self.spec

    def origin(self, split: str) -> str:
        """Return the name to show in messages for the files of a split."""
        if key := self.key or current_session().arguments.get(self.spec):
            return f"`{split_key(key, split)}`"
        first, *others = self.files[split]
        name = f"{self.entry.folder}/{first.name}" if self.entry else str(first)
        return f"{name} and {len(others)} more" if others else name

    def read(self, split: str, columns: ColumnNames, origin: str) -> RawTable:
        """Read the selected columns of one split, which errors call ``origin``."""
        from fedkd.data.readers import files  # noqa: PLC0415  # imports pyarrow

        if self.tables:
            return resolve_votes(
                files.read_arrow_table(self.tables[split], origin, columns), columns
            )
        try:
            return resolve_votes(
                files.read_files(self.files[split], origin, columns, split), columns
            )
        except DataError as error:
            if self.key and error.file:  # `origin` is then an argument, such as `sites[0]`.
                error.add_hint(f"The file is {self.files[split][0]}.")
            raise

    def input_files(self, splits: Collection[str] | None = None) -> dict[str, Path]:
        """Return the local files of ``splits`` (default: all) and the class name files."""
        paths = [
            path
            for split, split_files in self.files.items()
            if splits is None or split in splits
            for path in split_files
        ]
        files = list_files([*paths, *paths[0].parent.glob("labels*.json")] if paths else [])
        prefix = self.entry.folder if self.entry else None
        return {f"{prefix}/{file.name}" if prefix else name: file for name, file in files.items()}

    def commit(self) -> dict[str, str]:
        """Return ``{spec: commit hash}`` for a Hub dataset, or else an empty dictionary."""
        if not self.spec.startswith("hub:"):
            return {}
        commit = hub_commit(self.spec)
        return {} if commit is None else {self.spec: commit}

    def file_stats(self) -> tuple[tuple[str, int, int], ...]:
        """Return each file's path, time of last change (ns) and size, for cache invalidation."""
        stats = [(str(path), path.stat()) for path in self.input_files().values()]
        return tuple((path, stat.st_ctime_ns, stat.st_size) for path, stat in stats)


@dataclass(frozen=True)
class Source:
    """A loaded dataset: its splits and any class names or class positions that it declares.

    Attributes:
        name: Short name of the source.
        tables: The splits that were read.
        class_names: Declared class names, or None if they must be inferred from the labels.
        values: One-dimensional position of each class, if declared.
        coordinates: Coordinates of each class, if declared.
        warnings: Warnings raised while reading, such as for dropped rows.
        splits: Names of all splits, including those that were not read.
        classes: Declared or observed classes, which ``rename_classes`` fills in.
        has_numbers: Whether its user knows the classes by their numbers, as in a ``ClassLabel``.
    """

    name: str
    tables: dict[str, Table]
    class_names: tuple[str, ...] | None
    values: Points | None
    coordinates: Points | None
    warnings: tuple[str, ...]
    splits: tuple[str, ...]
    classes: tuple[str, ...] = ()
    has_numbers: bool = False


def split_key(key: str, split: str) -> str:
    """Return how errors refer to one split of the argument ``key``."""
    return key if split == "train" else f"{key}[{split!r}]"


def resolve_sources(source: str | Sequence[str] | dict[str, str]) -> tuple[ResolvedSource, ...]:
    """Locate the sources in ``data.source`` without reading them. Named datasets are downloaded.

    Paths are relative to the current directory. Catalog names take precedence over paths, so write
    ``./name`` to force a path. Sources with the same name get a numeric suffix.

    Raises:
        DataError: If a source does not exist or has no training split.
    """
    if isinstance(source, dict):
        paths = {split: Path(file).expanduser() for split, file in source.items()}
        if "train" not in paths:
            raise _source_error("$key has no training file. Add `train = 'train.csv'`.", source)
        files = {split: _split_files(path) for split, path in paths.items()}
        return (ResolvedSource(paths["train"].resolve().parent.name, str(source), files),)
    specs = (source,) if isinstance(source, str) else tuple(source)
    if not specs or not all(map(str.strip, specs)):
        raise _source_error("$key must not be empty.", source, "Try 'generated:moods'.")
    repeated = [spec for index, spec in enumerate(specs) if spec in specs[:index]]
    if repeated:
        raise _source_error("$key lists $value more than once.", repeated[0])
    try:
        sources = [_resolve_source(spec) for spec in specs]
    except (OSError, RuntimeError) as error:  # pathlib raises the latter for an unknown ~user
        reason = getattr(error, "strerror", error)
        raise _source_error(
            f"$key is $value, which cannot be opened ({reason}).", source
        ) from error
    names = [source.name for source in sources]
    return tuple(
        replace(source, name=f"{source.name}-{names[: index + 1].count(source.name)}")
        if names.count(source.name) > 1
        else source
        for index, source in enumerate(sources)
    )


def find_client_files(folder: Path) -> list[Path]:
    """Return the data files in a directory, unless their names suggest splits of one dataset."""
    files = _data_files(folder)
    is_split = (_SPLIT_NAME.search, _SPARK_PART.match, _SHARD.match)
    return [] if any(match(file.stem) for file in files for match in is_split) else files


def _data_files(folder: Path) -> list[Path]:
    """Return the files with samples. A JSON file or a workbook may describe or repeat others."""
    paths = (path for path in folder.glob("[!.]*") if path.name not in METADATA_FILES)
    files = sorted(path for path in paths if path.suffix.lower() in SUFFIXES and path.is_file())
    others = {path.stem for path in files if path.suffix.lower() != ".json"}
    exported = {path.stem for path in files if path.suffix.lower() not in IMPORTED_SUFFIXES}

    def has_samples(path: Path) -> bool:
        if path.suffix.lower() in IMPORTED_SUFFIXES:  # Excel locks a.xlsx with ~$a.xlsx.
            return path.stem not in exported and not path.name.startswith("~$")
        if path.suffix.lower() != ".json":
            return True
        if path.stem in others or _METADATA_NAME.fullmatch(path.stem):
            return False
        is_split = path.stem in ("train", "validation", "test")  # Its reader explains any fault.
        return is_split or (_has_records(path) and not any(find_images(folder)))

    return list(filter(has_samples, files))


def _has_records(file: Path) -> bool:
    """Return whether a JSON file starts like an array of objects, or has one object per line."""
    with file.open("rb") as stream:
        start = stream.read(_NUM_PROBED_BYTES)
    return bool(_RECORDS.match(start.decode(json.detect_encoding(start), errors="ignore")))


def read_source(
    resolved: ResolvedSource, columns: ColumnNames, splits: Sequence[str], seed: int = 0
) -> Source:
    """Read some splits of a data source.

    Args:
        resolved: The source and the location of its files.
        columns: Columns to read.
        splits: Splits to read if they exist. They must include "train".
        seed: Seed for the built-in vector datasets. Other sources ignore it.

    Raises:
        DataError: If the source cannot be downloaded or read, or a column is missing.
    """
    if resolved.spec == "generated:moods":
        tables, labels, coordinates = generate_moods(columns)
        return Source(resolved.name, tables, labels, None, coordinates, (), tuple(tables))
    if resolved.spec.startswith(BUILT_IN_PREFIXES):
        sets = generate_vectors(resolved.name, columns, seed)
        return Source(resolved.name, sets, CLASS_NAMES[resolved.name], None, None, (), tuple(sets))
    readers = _list_splits(resolved, columns.label)
    available = tuple(readers)
    origins = {split: origin for split, (origin, _) in readers.items() if split in splits}
    raw: dict[str, RawTable] = {}
    for split, origin in origins.items():
        known = columns.with_spellings(name for table in raw.values() for name in table.columns)
        read = readers[split][1]
        raw[split] = _read_own_text(read, known, origin) if resolved.finds_text else read(known)
    names = _read_label_names(resolved, columns, raw["train"])
    if columns.bins:
        names = bin_names(columns.bins)
        midpoints = [((low + high) / 2,) for low, high in pairwise(columns.bins)]
        tables, warnings = clean_tables(raw, origins, columns, names)
        positions: Points = dict(zip(names, midpoints, strict=True))
        return Source(resolved.name, tables, names, positions, None, warnings, available)
    recipe = resolved.entry if columns.label == "label" else None
    classes = raw["train"].classes
    names = names or (recipe.labels if recipe else None)
    if names and classes and len(names) == len(classes):  # the same classes, spelled differently
        raw = {split: replace(table, classes=names) for split, table in raw.items()}
    elif classes:  # A site's test split may have a class that only other sites train on.
        others = (name for table in raw.values() for name in table.classes or ())
        classes = tuple(dict.fromkeys([*classes, *others]))
    tables, warnings = clean_tables(raw, origins, columns, names or classes)
    values, points = (recipe.points, recipe.coordinates) if recipe else (None, None)
    source = Source(resolved.name, tables, names or classes, values, points, warnings, available)
    return replace(source, has_numbers=bool(classes and not names))


def read_each[T](sources: Sequence[ResolvedSource], read: Callable[[ResolvedSource], T]) -> list[T]:
    """Apply ``read`` to all ``sources``. If one has the text column, the others may have their own.

    Raises:
        DataError: If none has that column, which is then probably misspelled, or if ``read`` fails.
    """
    results: dict[int, T] = {}
    errors = []
    for index, source in enumerate(sources):
        try:
            results[index] = read(source)
        except DataError as error:
            if error.key != _TEXT_KEY:
                raise
            errors.append(error)
    if errors and not results:
        raise errors[0]
    return [
        results[index] if index in results else read(replace(source, finds_text=True))
        for index, source in enumerate(sources)
    ]


def read_all_columns(source: ResolvedSource) -> Mapping[str, Sequence[Any]]:
    """Return the training columns of a file, a table or a Hub dataset by name, without cleaning."""
    return _list_splits(source, None)["train"][1](AllColumns()).values


def _list_splits(source: ResolvedSource, label: str | None) -> dict[str, tuple[str, _Reader]]:
    """Return the name in messages and the reader of each split, given any ``label`` column."""
    if source.spec.startswith("hub:"):
        return open_hub(source.spec, label)
    origins = {split: source.origin(split) for split in source.files or source.tables}
    return {s: (origin, partial(_read_split, source, s, origin)) for s, origin in origins.items()}


def _read_own_text(read: _Reader, columns: ColumnNames, origin: str) -> RawTable:
    """Read the selected ``columns``, and the texts under their own heading if that differs."""
    try:
        return read(columns)
    except DataError as error:
        if error.key != _TEXT_KEY:
            raise
        cells = read(AllColumns()).values
        roles = (columns.label, columns.domain, columns.group, *columns.ignored)
        text = find_text_column({name: own for name, own in cells.items() if name not in roles})
        if text is None or columns.text in columns.name(list(cells)):
            raise
    table = read(replace(columns, text=text))
    notice = describe_text_column(origin, text, columns.text)
    return replace(table, warnings=(*table.warnings, notice))


def read_table(
    path: Path,
    origin: str,
    columns: ColumnNames,
    class_names: Sequence[str] | None = None,
    *,
    finds_text: bool = False,
) -> tuple[Table, tuple[str, ...]]:
    """Read a single data file, and return it with any warnings.

    Args:
        path: The data file.
        origin: Name to show in messages instead of the path, which may be confidential.
        columns: Columns to read.
        class_names: The valid labels, or None to accept any.
        finds_text: Whether the texts may have another heading than the selected one.

    Raises:
        DataError: If the file is unreadable or has invalid rows, such as rows with a label outside
            ``class_names`` (if given).
    """
    from fedkd.data.readers.files import read_files  # noqa: PLC0415  # imports pyarrow

    def read(columns: ColumnNames) -> RawTable:
        return resolve_votes(read_files([path], origin, columns), columns)

    raw = _read_own_text(read, columns, origin) if finds_text else read(columns)
    tables, warnings = clean_tables({"rows": raw}, {"rows": origin}, columns, class_names)
    return tables["rows"], warnings


def _read_split(source: ResolvedSource, split: str, origin: str, columns: ColumnNames) -> RawTable:
    try:
        return source.read(split, columns, origin)
    except DataError as error:
        if error.key == "data.label_column":
            unlabeled = "To distill pretrained teachers without labels, set `data.labeled = false`."
            error.add_hint(HOLD_OUT_HINT if split == "test" else unlabeled)
        raise


def _source_error(message: str, value: object, hint: str | None = None) -> DataError:
    return DataError(message, key="data.source", value=value, hint=hint)


def _resolve_source(spec: str) -> ResolvedSource:
    if not is_printable(spec):  # TOML reads the \n in "C:\new" as a newline
        hint = "Put paths with backslashes in 'single quotes', or use forward slashes."
        message = "$key contains control characters: $value."
        raise DataError(
            message, key="data.source", value=spec, code="control_characters", hint=hint
        )
    if spec.startswith(BUILT_IN_PREFIXES):
        if spec not in ("generated:moods", *BUILT_IN_INPUT_TYPES):
            names = ["generated:moods", *SOURCES.values()]
            error = unknown_name_error("built-in dataset", "data.source", spec, names)
            # By spelling alone, a wrong prefix would outweigh the right name.
            error.suggestion = SOURCES.get(spec.partition(":")[2], error.suggestion)
            raise error
        return ResolvedSource(spec.partition(":")[2], spec)
    if spec.startswith("hub:"):
        return ResolvedSource(re.split("[/:]", spec.partition("@")[0])[-1], spec)
    if dataset_name(spec):
        return _resolve_dataset(spec)
    path = Path(spec).expanduser()
    check_access(path, "data.source")
    path = path if path.exists() else find_dataset(spec) or path
    if path.is_file():
        if path.suffix.lower() not in SUFFIXES:
            hint = "Decompress it." if path.suffix.lower() in _COMPRESSED else "Save it as CSV."
            raise _source_error(f"$key must end in {', '.join(SUFFIXES)}, got $value.", spec, hint)
        splits = find_npz_splits(path) if path.suffix.lower() == NPZ_SUFFIX else {}
        return ResolvedSource(path.stem, spec, dict.fromkeys(["train", *splits], (path,)))
    if path.is_dir():
        return ResolvedSource(from_folder_name(path.resolve().name), spec, _find_splits(path))
    similar = suggest_path(path)
    names = ["generated:moods", SOURCES["digit-images"], *load_catalog()]
    sites = [f"{name}:{site}" for name, entry in load_catalog().items() for site in entry.sites]
    hint = f"Use a path relative to the scenario, hub:owner/name, or one of: {', '.join(names)}."
    raise DataError(
        "$key is $value, but there is no such file, directory or dataset.",
        key="data.source",
        value=spec,
        suggestion=similar or closest(spec, names + sites),
        hint=None if similar else hint,
    )


def _resolve_dataset(spec: str) -> ResolvedSource:
    """Locate a named dataset. If it has sites, ``NAME:SITE`` selects one and ``NAME`` pools all."""
    name, _, site = spec.partition(":")
    entry = load_catalog()[name]
    folder = fetch_dataset(name)
    if entry.sites:
        paths = tuple(folder / file for key, file in entry.sites.items() if site in ("", key))
        return ResolvedSource(site or name, spec, {"train": paths}, entry)
    found = {split: folder / file for split, file in entry.splits.items()}
    files = {split: _split_files(path) for split, path in found.items() if path.is_file()}
    return ResolvedSource(name, spec, _require_train(folder, files), entry)


def _split_files(path: Path) -> tuple[Path, ...]:
    """Return a directory's training files, or ``path`` itself for a file or a saved dataset."""
    is_plain_dir = path.is_dir() and not (path / _DATASET_MARKER).is_file()
    return _find_splits(path)["train"] if is_plain_dir else (path,)


def _find_splits(folder: Path) -> dict[str, tuple[Path, ...]]:
    """Group the data files of a directory, or of its ``data`` subdirectory, by split.

    Recognizes ``train.csv``, shards such as ``train-00000-of-00002.parquet``, Spark's
    ``part-00000-*`` files (as the training split), image folders and ``save_to_disk`` output.
    """
    if (folder / _DATASET_MARKER).is_file():
        return {"train": (folder,)}
    if (folder / _DATASET_DICT_MARKER).is_file():
        return _require_train(
            folder, {p.parent.name: (p.parent,) for p in folder.glob(f"*/{_DATASET_MARKER}")}
        )
    parts = _data_files(folder)
    if parts and all(_SPARK_PART.match(path.name) for path in parts):
        return {"train": tuple(parts)}
    if not parts and (nested := _find_nested_data(folder)):
        return _find_splits(nested)
    if not parts and any(find_images(folder)):
        names = {path: _SPLIT_DIR.fullmatch(path.name) for path in sorted(folder.glob("[!.]*/"))}
        names.pop(folder / "__MACOSX", None)
        splits = {match[1].lower() if match else p.name: (p,) for p, match in names.items()}
        # "train" may also be a class. Unlike a split, it then holds nothing but images.
        inner = splits["train"][0].glob("[!.]*") if "train" in splits else ()
        is_split = "test" in splits or any(p.is_dir() or p.name in METADATA_FILES for p in inner)
        return _require_train(folder, {**splits}) if is_split else {"train": (folder,)}
    files: dict[str, list[Path]] = {}
    for path in parts:
        shard = _SHARD.fullmatch(path.stem)
        others = files.setdefault(shard[1] if shard else path.stem, [])
        if others and not (shard and _SHARD.fullmatch(others[0].stem)):
            message = f"{others[0].name} and {path.name} in {folder} define the same split."
            hint = "Remove one, or set `data.source = { train = '…', test = '…' }`."
            raise DataError(message, code="ambiguous_split", hint=hint)
        others.append(path)
    for split, paths in files.items():
        shard = _SHARD.fullmatch(paths[0].stem)
        if shard and len(paths) != int(shard[2]):
            message = f"The split {split!r} should have {int(shard[2])} shards, but has $value."
            raise DataError(message, value=len(paths), file=str(folder), code="missing_shards")
    return _require_train(folder, {split: tuple(paths) for split, paths in files.items()})


def _find_nested_data(folder: Path) -> Path | None:
    """Return the ``data`` subdirectory, or the one that an archive puts around its splits."""
    if (folder / "data").is_dir():
        return folder / "data"
    children = [path for path in folder.glob("[!.]*/") if path.name != "__MACOSX"]
    if len(children) != 1 or _SPLIT_DIR.fullmatch(children[0].name):
        return None
    has_splits = any(_SPLIT_DIR.fullmatch(path.name) for path in children[0].glob("*/"))
    return children[0] if has_splits else None


def _require_train(folder: Path, files: dict[str, tuple[Path, ...]]) -> dict[str, tuple[Path, ...]]:
    if "train" in files:
        return files
    hint = "Add train.csv, train.jsonl or train.parquet, or list one file per client."
    named = {
        split: str(paths[0])
        for split in ("train", "test")
        for name, paths in files.items()
        if split in name.lower()
    }
    if "train" in named:
        tables = ", ".join(f"{split} = {path!r}" for split, path in named.items())
        hint = f"Try `data.source = {{ {tables} }}`."
    contents = format_truncated(sorted(p.name for p in folder.iterdir())) or "nothing"
    message = f"The directory $value in $key has no training file. It contains {contents}."
    raise _source_error(message, str(folder), hint)


def _read_label_names(
    resolved: ResolvedSource, columns: ColumnNames, table: RawTable
) -> tuple[str, ...] | None:
    """Read class names from labels_<column>.json or labels.json next to the training file."""
    if columns.label is None or not resolved.files:
        return None
    folder = resolved.files["train"][0].parent
    path = folder / f"labels_{columns.label}.json"
    if not path.is_file():
        # If there is a column called `label`, labels.json describes only that column.
        if columns.label != "label" and "label" in table.columns:
            return None
        path = folder / "labels.json"
    return read_class_names(path) if path.is_file() else None


def read_class_names(path: Path) -> tuple[str, ...]:
    """Read a JSON list of distinct class names, or raise :class:`DataError`."""
    try:
        names = parse_json(path.read_bytes())
    except ValueError as error:
        raise DataError(f"{path} is not valid JSON: {error}.", code="bad_label_file") from error
    is_plain = isinstance(names, list) and not any(isinstance(n, dict | list) for n in names)
    labels = tuple(map(to_class_name, names)) if is_plain else ()
    if not labels or not all(labels) or len(set(labels)) != len(labels):
        message = f'{path} must be a list of distinct class names, such as ["bad", "good"].'
        raise DataError(message, code="bad_label_file")
    return labels
