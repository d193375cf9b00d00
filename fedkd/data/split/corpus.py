"""Loading and merging of a scenario's data sources into one corpus."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import repeat

import numpy as np

from fedkd.columns.cells import release_memory
from fedkd.data.catalog.recipes import unknown_name_error
from fedkd.data.checks import quality_checks
from fedkd.data.checks.label_coding import check_coding, compare_classes
from fedkd.data.class_names import (
    count_inferred_classes,
    drop_markers,
    filter_class_names,
    merge_class_names,
    merge_coordinates,
    rename_classes,
    resolve_rename,
)
from fedkd.data.class_table import NO_CLASSES, ClassTable
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.readers.cleaning import sort_class_names
from fedkd.data.readers.conforming import conform_sources, lenient_columns
from fedkd.data.readers.sources import (
    ResolvedSource,
    Source,
    read_each,
    read_source,
    resolve_sources,
)
from fedkd.data.readers.tables import ColumnNames
from fedkd.data.samples import (
    Samples,
    concat_datasets,
    format_truncated,
    hash_order,
)
from fedkd.data.server_config import ServerConfig
from fedkd.data.split.given import HELD_OUT_COLUMN, read_splits, separate_tests
from fedkd.data.split.holdout import History, add_test_splits
from fedkd.data.types.base import Inputs
from fedkd.data.types.image_paths import refuse_image_paths
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.vector_cells import refuse_vector_cells
from fedkd.data.unlabeled import find_unlabeled
from fedkd.errors import DataError, Notice, ScenarioError

_TESTED = "\0"  # stands in for an ID, and matches no other


@dataclass(frozen=True)
class Corpus:
    """The splits used by a scenario, encoded with one shared list of classes.

    Attributes:
        class_names: Class names, in label order.
        splits: The "train" and "test" splits, and those that supply transfer or server data.
        values: Ordinal value of each class, if the sources declare them.
        coordinates: Coordinates of each class by name, if the sources declare them.
        warnings: Warnings about dropped samples and data quality.
        has_given_test_set: Whether a source has its own test split, rather than a random one.
        test_keys: The split key of each test sample, if any keys were derived.
        class_table: The numbers and other names by which the user knows the classes.
        inferred_classes: The number of people of each class that nothing but their rows declares.
        is_held_out: Whether each test sample was in a training file.
        ordered_domains: The domains whose time series were split sample by sample, as under DP.
    """

    class_names: tuple[str, ...]
    splits: dict[str, Samples]
    values: tuple[float, ...] | None
    coordinates: dict[str, tuple[float, ...]] | None
    warnings: tuple[str, ...]
    has_given_test_set: bool = False
    test_keys: tuple[str, ...] = ()
    class_table: ClassTable = NO_CLASSES
    inferred_classes: Mapping[str, int] = field(default_factory=dict)
    is_held_out: tuple[bool, ...] = ()
    ordered_domains: frozenset[str] = frozenset()

    @property
    def reserved(self) -> Samples:
        """The test set, as far as the transfer set and the server's data must not overlap with it.

        If a person is also in the training split, only their test records are reserved.
        """
        test = self.splits["test"]
        trained = set(self.splits["train"].group)
        return test.with_columns(group=tuple(_TESTED if g in trained else g for g in test.group))


def load_corpus(
    data: DataConfig,
    labels_config: LabelsConfig,
    seed: int,
    server: ServerConfig | None = None,
    *,
    uses_dp: bool = False,
    known_classes: ClassTable = NO_CLASSES,
    history: History | None = None,
) -> Corpus:
    """Read the data sources of a scenario and merge them.

    Classes are renamed first, then filtered by ``labels.keep``. A source without a test split gets
    one of ``data.test_size``. Finally, the training set is subsampled to
    ``data.max_samples``.

    Args:
        data: The ``[data]`` settings, which name the sources and their columns.
        labels_config: The ``[labels]`` settings, which rename and filter classes.
        seed: Seed for the test split, subsampling and synthetic vector datasets.
        server: The settings of any labeled data on the server. Its split is read too, and its own
            source can add classes.
        uses_dp: Whether any client has DP, under which no sample may affect another's split.
        known_classes: The classes of a parent, which remain even if no source has them.
        history: Which samples the earlier students of an update have seen.

    Raises:
        DataError: If a source, column or class does not match the configuration.
        ScenarioError: If class positions are given as a list, but the classes have no order.
    """
    transfer_split = data.transfer.split
    extra_split = server.from_ if server else "train"
    split_names = ("train", "test" if data.test_size else "train", transfer_split, extra_split)
    sources = _read_sources(data, labels_config, split_names, seed, uses_dp=uses_dp)
    release_memory()
    spec = _input_spec(sources[0].tables["train"].inputs, data)
    own = (
        _read_labeled(server.source, data, labels_config, spec, domains=False)
        if server and server.source
        else None
    )
    table = known_classes.with_sources(s.class_names for s in [*sources, own] if s)
    rename = resolve_rename([*sources, own] if own else sources, labels_config.rename, table)
    renamed = [rename_classes(source, rename) for source in sources]
    warnings = [text for source in sources for text in source.warnings]
    names, notices = _choose_classes(
        renamed, own and rename_classes(own, rename), data, labels_config, table
    )
    warnings += quality_checks.find_missing_value_markers(sources, data.label_column, names)
    warnings += notices
    warnings += quality_checks.find_unused_splits(sources, split_names, data)
    warnings += _find_missing_split(sources, transfer_split)
    parts = []
    for source in renamed:
        _refuse_misread_cells(source.tables["train"].inputs, "data.source", data)
        datasets, dropped = _to_datasets(source, names, spec, data)
        warnings += dropped
        if not data.test_size:  # Generated sources return all splits, even unrequested ones.
            datasets.pop("test", None)
        parts.append(datasets)
    warnings += separate_tests(parts, uses_dp=uses_dp)
    holdout = add_test_splits(parts, data.test_size, seed, uses_dp=uses_dp, history=history)
    parts = holdout.sources
    warnings += holdout.notices
    is_held_out: list[bool] = []
    for datasets in parts:
        test = datasets["test"]
        is_held_out += test.columns.get(HELD_OUT_COLUMN, np.ones(len(test), bool)).tolist()
        datasets["test"] = test.with_columns(**{HELD_OUT_COLUMN: None})
    if labels_config.keep is None:
        _check_test_labels(renamed, tuple(table.inherited))
    splits = {
        split: concat_datasets(datasets.pop(split) for datasets in parts if split in datasets)
        for split in dict.fromkeys(split for datasets in parts for split in datasets)
    }
    all_splits = sorted({split for source in sources for split in source.splits})
    _check_splits(splits, data, all_splits)
    splits["test"] = splits["test"].for_scoring()
    warnings += quality_checks.find_known_people(splits["train"], splits["test"])
    warnings += quality_checks.find_duplicates(splits["train"], uses_dp=uses_dp)
    if data.test_size:
        warnings += quality_checks.find_test_imbalance(splits["train"], splits["test"], names)
    if data.max_samples is not None and data.max_samples < len(splits["train"]):
        sample = np.sort(hash_order(splits["train"], seed, "rows")[: data.max_samples])
        splits["train"] = splits["train"].select(sample)
    values, value_warnings = merge_coordinates(sources, "values", rename, names)
    coordinates, coordinate_warnings = merge_coordinates(sources, "coordinates", rename, names)
    numbered = known_classes.with_sources(s.class_names for s in sources if s.has_numbers)
    public = [*table.inherited, *(rename_classes(own, rename).classes if own else ())]
    return Corpus(
        class_names=names,
        splits=splits,
        values=tuple(values[name][0] for name in names) if values else None,
        coordinates=coordinates,
        warnings=(*warnings, *value_warnings, *coordinate_warnings),
        has_given_test_set=any("test" in source.tables for source in sources),
        test_keys=holdout.test_keys,
        is_held_out=tuple(is_held_out),
        ordered_domains=holdout.ordered_domains,
        class_table=numbered.with_settings(labels_config),
        inferred_classes=count_inferred_classes(renamed, public),
    )


def _choose_classes(
    sources: Sequence[Source],
    own: Source | None,
    data: DataConfig,
    labels_config: LabelsConfig,
    table: ClassTable,
) -> tuple[tuple[str, ...], list[str]]:
    """Return the classes of the clients' and the server's renamed sources, and any warnings."""
    inherited = tuple(table.inherited)
    _check_server_classes(sources, own, data, labels_config)
    all_names, is_alphabetical = _all_classes(sources, own, labels_config, inherited)
    names = filter_class_names(all_names, labels_config.keep)
    names = drop_markers(names, sources, labels_config, inherited)
    if labels_config.keep is None and is_alphabetical:
        _reject_position_lists(labels_config, names)
    warnings = quality_checks.find_similar_names("classes", names, "Use `labels.rename` to merge.")
    warnings += quality_checks.find_rare_labels(sources, names)
    if not (labels_config.keep or labels_config.bins):
        classes = {source.name: source.classes for source in [*sources, own] if source}
        warnings += compare_classes(classes, table, data.label_column)
    return names, warnings + quality_checks.find_unknown_names(labels_config, all_names)


def _refuse_misread_cells(inputs: Inputs, key: str, data: DataConfig) -> None:
    """Refuse the paths of images and vectors, which a model would take for words."""
    refuse_image_paths(inputs, key)
    refuse_vector_cells(inputs, data.text_column)


def _find_missing_split(sources: Sequence[Source], split: str) -> list[Notice]:
    """Warn about the sources that lack the split from which the transfer set is taken."""
    missing = [source.name for source in sources if split not in {*source.tables, "test"}]
    message = f"The transfer split {split!r} is missing from {', '.join(missing)}."
    return [Notice(message, code="missing_transfer_split", sources=missing)] if missing else []


def load_unlabeled(
    source: str | Sequence[str] | dict[str, str], data: DataConfig, spec: InputSpec | None = None
) -> tuple[Samples, tuple[str, ...]]:
    """Read the training split of ``source`` without labels.

    Args:
        source: The files or datasets, written as in ``data.source``.
        data: The ``[data]`` settings, which name the columns.
        spec: The sites' inputs, if these are their public samples. Texts may then have any heading.
    """

    def read(resolved: ResolvedSource) -> Source:
        text = "text" if resolved.has_default_columns else data.text_column
        columns = ColumnNames.of(data, text=text, label=None, group_required=not data.labeled)
        columns = columns.with_spellings(spec.columns if spec else ())
        return read_source(resolved, lenient_columns(columns, spec), ("train",))

    sources = [replace(found, finds_text=spec is not None) for found in resolve_sources(source)]
    contents = read_each(sources, read)
    parts = []
    warnings: list[str] = []
    for content in conform_sources(contents, data, spec):
        table = content.tables["train"]
        _refuse_misread_cells(table.inputs, table.origin, data)
        spec = spec or _input_spec(table.inputs, data)
        samples = Samples(spec.conform(table.inputs, table.origin), table.annotations)
        parts.append(samples.with_record_keys())
        warnings += content.warnings
        warnings += quality_checks.find_missing_value_markers([content], data.label_column)
    return concat_datasets(parts), tuple(warnings)


def _input_spec(first: Inputs, data: DataConfig) -> InputSpec:
    """All splits and sources must have the configured type and the schema of the first one."""
    return InputSpec(data.input_type or first.name, schema=first.schema)


def load_labeled(
    source: str,
    data: DataConfig,
    labels_config: LabelsConfig,
    table: ClassTable,
    spec: InputSpec,
    *,
    server: ServerConfig | None = None,
) -> tuple[Samples, tuple[str, ...]]:
    """Read the training split of server or calibration data, and return it with any warnings.

    Args:
        source: A single data source, written as in ``data.source``.
        data: The ``[data]`` settings, which name the columns.
        labels_config: The ``[labels]`` settings, which rename and filter classes.
        table: The student's classes. Labels are encoded as indices into them.
        spec: The input type and schema that the samples must conform to.
        server: The ``[server]`` settings, unless these are calibration data.

    Raises:
        DataError: If the source has classes outside ``table`` and ``labels.keep`` is not set, or
            if the server's labels seem to be those in another coding.
    """
    domains = server is not None and server.domain is not None
    is_scored = server is None  # Calibration must see the probabilities that `predict` gives.
    content = _read_labeled(source, data, labels_config, spec, domains=domains, infer=not is_scored)
    (content,) = conform_sources([content], data, spec, test_split="train" if is_scored else "test")
    names = tuple(table.inherited)
    renamed = rename_classes(content, ClassTable().with_settings(labels_config).renamed)
    if not labels_config.bins:
        renamed = rename_classes(renamed, table.look_up_cells(renamed.classes))
    unknown = set(_training_classes(renamed)) - set(names)
    is_table = spec.input_type == "table"
    unknown -= find_unlabeled({*names, *unknown}, declared=names, is_table=is_table)
    if unknown and labels_config.keep is None:
        message = f"$key has classes that `data.source` lacks: {format_truncated(sorted(unknown))}."
        hint = "Map them with `labels.rename`, or drop them with `labels.keep`."
        raise DataError(message, key="server.source", value=source, hint=hint)
    if server and unknown and not labels_config.bins:
        # Dropping the 2s of labels that count from 1 would leave the 1s in the wrong class.
        _check_server_coding(renamed, {"labels.keep": sort_class_names(names)}, data.label_column)
    splits, warnings = _to_datasets(renamed, names, spec, data)
    warnings += quality_checks.find_missing_value_markers([renamed], data.label_column, names)
    seen = [*names, *sorted(unknown)] if unknown else []
    warnings += quality_checks.find_similar_names("classes", seen, "Use one spelling.")
    return splits["train"], (*content.warnings, *warnings)


def _training_classes(source: Source) -> tuple[str, ...]:
    return sort_class_names(set(source.tables["train"].label or ()))


def _check_server_classes(
    sources: Sequence[Source], own: Source | None, data: DataConfig, labels_config: LabelsConfig
) -> None:
    """Compare the server's classes with the clients', unless the scenario declares the classes."""
    if own and not (labels_config.keep or labels_config.bins):
        sites = {source.name: _training_classes(source) for source in sources}
        _check_server_coding(own, sites, data.label_column)


def _check_server_coding(own: Source, others: Mapping[str, tuple[str, ...]], label: str) -> None:
    """Refuse the server's renamed labels if they seem to be the ``others`` in another coding."""
    key = "server.source"
    check_coding({**others, key: _training_classes(own)}, label, suspects=[key])


def _all_classes(
    sources: Sequence[Source],
    own: Source | None,
    labels_config: LabelsConfig,
    inherited: Sequence[str],
) -> tuple[tuple[str, ...], bool]:
    """Merge the classes of the clients' renamed sources, the server's and a parent's."""
    known = {name for source in sources for name in source.classes}
    if own is not None:
        labels = set(_training_classes(own))
        # Several classes that are all new are probably misspelled, which `load_labeled` refuses.
        if labels - known and (labels & known or len(labels) == 1 or labels_config.keep):
            sources = [*sources, own]
    names, is_alphabetical = merge_class_names(sources)
    if labels_config.bins or set(inherited) <= set(names):
        return names, is_alphabetical
    is_subset = set(names) <= set(inherited)
    return tuple(inherited) if is_subset else sort_class_names(
        {*names, *inherited}
    ), is_alphabetical


def _read_labeled(
    source: str,
    data: DataConfig,
    labels_config: LabelsConfig,
    spec: InputSpec,
    *,
    domains: bool,
    infer: bool = True,
) -> Source:
    """Read the training split of a separate source, for the arguments of :func:`load_labeled`."""
    (resolved,) = resolve_sources(source)
    text, label = (
        ("text", "label") if resolved.has_default_columns else (data.text_column, data.label_column)
    )
    domain = data.domain_column if domains and data.domain_column != "source" else None
    columns = ColumnNames.of(
        data, text=text, label=label, domain=domain, group_required=False, bins=labels_config.bins
    )
    columns = replace(columns, infer_types=infer and columns.infer_types, literal=spec.literal)
    columns = columns.with_spellings(spec.columns if spec else ())
    resolved = replace(resolved, finds_text=True)
    read = read_splits if infer else read_source  # A student may be calibrated on any split.
    return read(resolved, lenient_columns(columns, spec), ("train",))


def _read_sources(
    data: DataConfig,
    labels_config: LabelsConfig,
    split_names: Sequence[str],
    seed: int,
    *,
    uses_dp: bool,
) -> list[Source]:
    """Read the needed splits of every source, and bring their inputs to one schema."""
    domain = None if data.domain_column == "source" else data.domain_column
    columns = ColumnNames.of(data, domain=domain, bins=labels_config.bins)

    def read(resolved: ResolvedSource) -> Source:
        nonlocal columns
        source = read_splits(resolved, lenient_columns(columns), split_names, seed)
        columns = columns.with_spellings(source.tables["train"].columns)
        return source

    try:
        sources = read_each(resolve_sources(data.source), read)
    except DataError as error:
        # Texts are only the default. Naming any column as the text would ignore all the others.
        if data.input_type is None and (error.key, error.value) == ("data.text_column", "text"):
            error.add_hint(
                'If the columns are features, set `data.input_type = "table"`. For two texts, '
                'set it to "pair", and list them in `data.input_columns`.'
            )
        raise
    return conform_sources(sources, data, uses_dp=uses_dp)


def _reject_position_lists(labels_config: LabelsConfig, names: tuple[str, ...]) -> None:
    """Reject class positions given as a list, since alphabetical order is rarely intended."""
    for key in ("values", "coordinates"):
        positions = getattr(labels_config, key)
        if isinstance(positions, tuple):
            order = ", ".join(
                f'"{name}" = {value}' for name, value in zip(names, positions, strict=False)
            )
            by_name = ", ".join(f'"{name}" = …' for name in names)
            raise ScenarioError(
                f"$key is a list, but the classes have no order. Alphabetically it means {order}.",
                key=f"labels.{key}",
                value=list(positions),
                hint=f"Write `{key} = {{ {by_name} }}`, or define the order with `labels.keep`.",
            )


def _to_datasets(
    source: Source, names: tuple[str, ...], spec: InputSpec, data: DataConfig
) -> tuple[dict[str, Samples], list[str]]:
    """Encode a source's labels as indices into ``names``, dropping all other classes."""
    index = {name: label for label, name in enumerate(names)}
    splits = {}
    for split, table in source.tables.items():
        label = np.fromiter(map(index.get, table.label or (), repeat(-1)), np.int64)
        samples = Samples.of(spec.conform(table.inputs, table.origin), label, **table.annotations)
        if data.domain_column == "source":
            samples = samples.with_columns(domain=(source.name,) * len(label))
        splits[split] = samples.with_record_keys()
        if (label < 0).any():
            splits[split] = splits[split].select(np.flatnonzero(label >= 0))
    count = sum(len(table.inputs) - len(splits[split]) for split, table in source.tables.items())
    if not count:
        return splits, []
    others = format_truncated([name for name in source.classes if name not in names])
    message = (
        f"Dropped {count} samples of {source.name} with unused classes: {others}. `labels.keep` "
        "lists the classes to use."
    )
    return splits, [Notice(message, code="excluded_classes", count=count)]


def _check_test_labels(sources: Sequence[Source], known: Sequence[str]) -> None:
    """Reject undeclared test labels that never occur in training, which are probably typos."""
    train_classes = set(known).union(*(source.tables["train"].label or () for source in sources))
    for table in (s.tables["test"] for s in sources if "test" in s.tables and not s.class_names):
        label = table.label or ()
        if unseen := [row for row, name in enumerate(label) if name not in train_classes]:
            raise DataError(
                f"The label $value in row {table.row_numbers[unseen[0]]} of {table.origin} is "
                f"not one of the training classes ({', '.join(sorted(train_classes))}).",
                value=label[unseen[0]],
                code="unseen_test_label",
                hint="Fix it with `labels.rename`, or list the classes to use in `labels.keep`."
                if len(unseen) < len(label)  # Otherwise, `labels.keep` would leave no test rows.
                else "Fix it with `labels.rename`. If it is a placeholder, test on labeled rows "
                "such as a validation split: `data.source = { train = …, test = … }`.",
            )


def _check_inputs_differ(inputs: Inputs, data: DataConfig) -> None:
    """Refuse training samples that all have the same input, such as blank images."""
    # The first two samples nearly always differ, which saves comparing the rest.
    if len(inputs) < 2 or any(len(set(part.duplicate_keys())) > 1 for part in (inputs[:2], inputs)):
        return
    hints = {
        "text": "Check `data.text_column`.",
        "image": "Open a few of them: they may be blank, or copies of one image.",
    }
    raise DataError(
        f"All {len(inputs)} training samples of $key have the same input, so no model can tell "
        "their classes apart.",
        key="data.source",
        value=data.source,
        code="identical_inputs",
        hint=hints.get(inputs.name, "Check `data.input_columns`."),
    )


def _check_splits(splits: dict[str, Samples], data: DataConfig, all_splits: Sequence[str]) -> None:
    """Refuse splits that are empty or missing, or that nothing can be learned from."""
    _check_inputs_differ(splits["train"].inputs, data)
    if not len(splits["train"]) or (data.test_size and not len(splits["test"])):
        empty = "train" if not len(splits["train"]) else "test"
        samples = concat_datasets(splits[name] for name in ("train", "test"))
        num_distinct = len(set(samples.group or samples.record_keys))
        unit = "groups" if samples.group else "inputs"
        num_classes = len(np.unique(samples.label))
        if empty == "test" and round(data.test_size * num_distinct) == 0 < round(
            0.2 * num_distinct
        ):
            message = f"$key is $value, too small to hold out any of the {num_distinct} samples."
            raise DataError(message, key="data.test_size", value=data.test_size, hint="Try 0.2.")
        hint = "Use a larger dataset, or check the input columns and `data.label_column`."
        if samples.group and empty == "test":
            hint = (
                "Each source has too few groups to spare one. Give it a test set of other people, "
                "or set `data.test_size = 0` and score the student on such people yourself."
            )
        raise DataError(
            f"The {empty} split of $key is empty: the dataset has {len(samples)} samples with "
            f"{num_distinct} distinct {unit} and {num_classes} classes.",
            key="data.source",
            value=data.source,
            hint=hint,
        )
    split = data.transfer.split
    if split not in splits:
        raise unknown_name_error("split", "data.transfer.from", split, all_splits)
