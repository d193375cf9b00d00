"""The corpus: every split that a scenario uses, under one label list."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from fedkd.data.class_names import (
    EncodedSource,
    encode_labels,
    filter_class_names,
    get_class_names,
    is_alphabetical,
    merge_class_names,
    merge_coordinates,
    resolve_rename,
)
from fedkd.data.quality_checks import (
    find_disjoint_sources,
    find_duplicates,
    find_missing_value_markers,
    find_rare_labels,
    find_similar_names,
    find_test_imbalance,
    find_unknown_names,
    find_unused_splits,
)
from fedkd.data.readers.sources import read_source, resolve_sources
from fedkd.data.readers.tables import ColumnNames
from fedkd.data.samples import (
    TextDataset,
    concat_datasets,
    format_truncated,
    hash_order,
    hash_texts,
    largest_remainder,
    normalize_text,
)
from fedkd.errors import DataError, ScenarioError, expected, one_of
from fedkd.scenario.config import DataConfig, LabelsConfig


@dataclass(frozen=True)
class Corpus:
    """Every split that a scenario uses, under one label list.

    Attributes:
        class_names: the label names in order.
        splits: rows of "train", "test" and the split that the transfer set comes from.
        values: position of each label on a line, where the source declares them.
        coordinates: point of each label by name, where the source declares them.
        warnings: sentences that count what was left out.
    """

    class_names: tuple[str, ...]
    splits: dict[str, TextDataset]
    values: tuple[float, ...] | None
    coordinates: dict[str, tuple[float, ...]] | None
    warnings: tuple[str, ...]


def load_corpus(
    data: DataConfig,
    labels_config: LabelsConfig,
    seed: int,
    extra_split: str = "train",
) -> Corpus:
    """Read the sources of a scenario and bring them under one label list.

    Labels are renamed first, then those not in ``labels.keep`` are dropped. A source without a test
    split gives ``data.test_size`` of its training rows, chosen by hash label by label; ``data.max_samples``
    caps what is left by hash.

    Args:
        data: sources, columns, the transfer set's split, and sizes.
        labels_config: which names are kept and how they are renamed.
        seed: of the run; it decides what is held out.
        extra_split: another split that is read too, where there is one.

    Raises:
        DataError: a source, column or label is not as the tables say.
        ScenarioError: positions are listed for labels that have no order.
    """
    domain = None if data.domain_column == "source" else data.domain_column
    columns = _columns(data, data.text_column, data.label_column, domain)
    transfer_split = "train" if data.transfer.source else data.transfer.from_
    split_names = ("train", "test", transfer_split, extra_split)
    sources = [
        read_source(located, columns, split_names, seed) for located in resolve_sources(data.source)
    ]
    rename = resolve_rename(sources, labels_config.rename)
    named_sources = [encode_labels(source, rename) for source in sources]
    names = filter_class_names(merge_class_names(named_sources), labels_config.keep)
    if labels_config.keep is None and is_alphabetical(named_sources):
        _refuse_lists(labels_config, names)
    warnings = [text for source in sources for text in source.warnings]
    warnings += find_missing_value_markers(sources)
    warnings += find_similar_names("labels", names, "labels.rename merges them")
    warnings += find_rare_labels(named_sources, names)
    warnings += find_disjoint_sources(named_sources)
    warnings += find_unknown_names(labels_config, merge_class_names(named_sources))
    warnings += find_unused_splits(sources, split_names, data.test_size)
    lacking = [source.name for source in sources if transfer_split not in {*source.tables, "test"}]
    if lacking:
        warnings.append(
            f"{', '.join(lacking)}: no split {transfer_split!r} to draw transfer rows from"
        )
    parts = []
    for source in named_sources:
        rows, texts = _source_rows(source, names, named_by_source=data.domain_column == "source")
        warnings += texts
        if data.context_turns and "test" not in rows:
            relation = (
                f"come with a test split, which {source.source.name} lacks: dialogues stay whole"
            )
            raise DataError(
                expected("data.context_turns", data.context_turns, relation, "a test file")
            )
        parts.append(rows if "test" in rows else _hold_out(rows, data.test_size, seed))
    warnings += _check_test_labels(named_sources, names)
    splits = {
        split: concat_datasets(rows[split] for rows in parts if split in rows)
        for split in dict.fromkeys(split for rows in parts for split in rows)
    }
    all_splits = sorted({split for source in sources for split in source.splits})
    _check_no_split_is_empty(splits, data, all_splits)
    warnings += find_duplicates(splits["train"])
    warnings += find_test_imbalance(splits["train"], splits["test"], names)
    if data.max_samples is not None and data.max_samples < len(splits["train"]):
        sample = np.sort(hash_order(splits["train"], seed, "rows")[: data.max_samples])
        splits["train"] = splits["train"].select(sample)
    values, value_texts = merge_coordinates(sources, "values", rename, names)
    coordinates, point_texts = merge_coordinates(sources, "coordinates", rename, names)
    return Corpus(
        class_names=names,
        splits=splits,
        values=tuple(values[name][0] for name in names) if values else None,
        coordinates=coordinates,
        warnings=(*warnings, *value_texts, *point_texts),
    )


def load_unlabeled(source: str, data: DataConfig) -> tuple[TextDataset, tuple[str, ...]]:
    """Read the train split of a source without its labels, and return it with its warnings.

    Args:
        source: where to read, as in ``data.source``.
        data: how to read it; its text column counts for sources that are not in the catalog.
    """
    (located,) = resolve_sources(source)
    columns = _columns(
        data, "text" if located.has_default_columns else data.text_column, None, None
    )
    content = read_source(located, columns, ("train",))
    table = content.tables["train"]
    unlabeled = np.full(len(table.text), -1, dtype=np.int64)
    return TextDataset(table.text, unlabeled, table.domain), content.warnings


def _columns(data: DataConfig, text: str, label: str | None, domain: str | None) -> ColumnNames:
    """Return which columns are read and how, as ``[data]`` says."""
    return ColumnNames(
        text,
        label,
        domain,
        delimiter=data.delimiter,
        on_bad_rows=data.on_bad_rows,
        context=data.context_turns,
        dialogue=data.dialogue_column,
        turn=data.turn_column,
    )


def load_labeled(
    source: str,
    data: DataConfig,
    labels_config: LabelsConfig,
    names: tuple[str, ...],
    *,
    domains: bool = False,
) -> tuple[TextDataset, tuple[str, ...]]:
    """Read the train split of another source under labels that are known; with its warnings.

    Args:
        source: where to read, as in ``data.source``.
        data: how to read it; its columns count for sources that are not in the catalog.
        labels_config: which names are kept and how they are renamed.
        names: the labels that there are.
        domains: whether the rows' domains are read too.

    Raises:
        DataError: it has other labels, and ``labels.keep`` does not leave them out.
    """
    (located,) = resolve_sources(source)
    text, label = (
        ("text", "label") if located.has_default_columns else (data.text_column, data.label_column)
    )
    domain = data.domain_column if domains and data.domain_column != "source" else None
    columns = _columns(data, text, label, domain)
    content = read_source(located, columns, ("train",))
    known = get_class_names(content)
    named = encode_labels(
        content, {old: new for old, new in labels_config.rename.items() if old in known}
    )
    strange = {named.class_names[label] for label in named.labels["train"].tolist()} - set(names)
    if strange and labels_config.keep is None:
        relation = f"have labels of data.source alone, not {format_truncated(sorted(strange))}"
        raise DataError(
            expected("server.source", source, relation, "labels.rename, or labels.keep")
        )
    splits, warnings = _source_rows(named, names, named_by_source=data.domain_column == "source")
    return splits["train"], (*content.warnings, *warnings)


def _refuse_lists(labels_config: LabelsConfig, names: tuple[str, ...]) -> None:
    """Raise :class:`ScenarioError` for positions in an order that nobody has chosen."""
    for key in ("values", "coordinates"):
        given = getattr(labels_config, key)
        if isinstance(given, tuple):
            order = ", ".join(f'"{name}" = {at}' for name, at in zip(names, given, strict=False))
            by_name = ", ".join(f'"{name}" = …' for name in names)
            raise ScenarioError(
                expected(
                    f"labels.{key}",
                    list(given),
                    f"name its labels: in the order of the alphabet it would mean {order}",
                    f"{key} = {{ {by_name} }}, or labels.keep in the order that is meant",
                )
            )


def _source_rows(
    named: EncodedSource, names: tuple[str, ...], *, named_by_source: bool
) -> tuple[dict[str, TextDataset], list[str]]:
    """Return a source's rows by split with labels indexing ``names``, and warnings."""
    index = np.array(
        [names.index(n) if n in names else -1 for n in named.class_names], dtype=np.int64
    )
    splits, warnings = {}, []
    for split, table in named.source.tables.items():
        label = index[named.labels[split]]
        domain = (named.source.name,) * len(label) if named_by_source else table.domain
        in_use = np.flatnonzero(label >= 0)
        if len(in_use) < len(label):
            warnings.append(
                f"{len(label) - len(in_use)} rows of {table.origin} have a label outside "
                f"labels.keep (dropped)"
            )
        splits[split] = TextDataset(table.text, label, domain).select(in_use)
    return splits, warnings


def _hold_out(splits: dict[str, TextDataset], share: float, seed: int) -> dict[str, TextDataset]:
    """Move ``share`` of the training texts to a test split, label by label, by content hash.

    Rows with the same normal form move together, so that no held-out text is trained on; such a
    group counts under its smallest label.
    """
    train = splits["train"]
    keys = [normalize_text(text) for text in train.text]
    group_label: dict[str, int] = {}
    for key, label in zip(keys, train.label.tolist(), strict=True):
        group_label[key] = min(label, group_label.get(key, label))
    groups = list(group_label)
    digest = dict(zip(groups, hash_texts(groups, seed, "test"), strict=True))
    sizes = Counter(group_label.values())
    classes = sorted(sizes)
    # At least one group of every label stays to train on.
    quota = dict(
        zip(
            classes,
            largest_remainder(round(share * len(groups)), [sizes[c] for c in classes]),
            strict=True,
        )
    )
    held_out: set[str] = set()
    for label in classes:
        members = sorted((k for k in groups if group_label[k] == label), key=digest.__getitem__)
        held_out.update(members[: min(quota[label], len(members) - 1)])
    is_test = np.array([key in held_out for key in keys], dtype=bool)
    return splits | {
        "train": train.select(np.flatnonzero(~is_test)),
        "test": train.select(np.flatnonzero(is_test)),
    }


def _check_test_labels(sources: Sequence[EncodedSource], names: tuple[str, ...]) -> list[str]:
    """Look for test rows whose label no training row has.

    A warning where a label list declares the name; otherwise the name is likely misspelt and the
    rows would be unanswerable, so it is an error.
    """
    trained = {
        source.class_names[label]
        for source in sources
        for label in np.unique(source.labels["train"]).tolist()
    }
    warnings = []
    for source in sources:
        if "test" not in source.labels:
            continue
        table = source.source.tables["test"]
        label = [source.class_names[index] for index in source.labels["test"].tolist()]
        untrained = [row for row, name in enumerate(label) if name in names and name not in trained]
        if untrained and source.source.class_names is None:
            raise DataError(
                expected(
                    f"label of {table.locate_row(untrained[0])}",
                    label[untrained[0]],
                    f"be a label of some training row ({', '.join(sorted(trained))})",
                    "labels.rename, labels.keep, or a labels.json that lists the names",
                )
            )
        if untrained:
            numbers = format_truncated([table.row_numbers[row] for row in untrained])
            warnings.append(
                f"{len(untrained)} rows of {table.origin} have a label that no training row has: "
                f"{numbers} (kept)"
            )
    return warnings


def _check_no_split_is_empty(
    splits: dict[str, TextDataset], data: DataConfig, all_splits: Sequence[str]
) -> None:
    if not len(splits["train"]) or not len(splits["test"]):
        empty = "train" if not len(splits["train"]) else "test"
        rows = concat_datasets(splits[name] for name in ("train", "test"))
        texts, labels = len(set(rows.text)), len(np.unique(rows.label))
        if empty == "test" and round(data.test_size * texts) == 0 < round(0.2 * texts):
            relation = f"hold out at least one of {texts} texts"
            raise DataError(expected("data.test_size", data.test_size, relation, "test_size = 0.2"))
        relation = f"leave {empty} rows: of {len(rows)}, {texts} texts and {labels} labels differ"
        remedy = "a larger source, or another column as data.text_column or data.label_column"
        raise DataError(expected("data.source", data.source, relation, remedy))
    split = data.transfer.from_
    if data.transfer.source is None and split not in splits:
        raise DataError(
            expected(
                "data.transfer.from",
                split,
                f"be a split of {data.source!r}",
                one_of(split, all_splits),
            )
        )
