"""The scenario that ``fedkd init`` would write for the sites of ``fedkd.fit``."""

from __future__ import annotations

import tomllib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import filterfalse
from typing import Any

from fedkd.app.infer import interview
from fedkd.app.infer.interview import IS_CONSTANT, NAMES_THE_SITE
from fedkd.app.infer.scaffold import TransferChoice, draft_data_schema, scaffold_scenario
from fedkd.columns.cells import chain_cells
from fedkd.data.bins import Bins
from fedkd.data.checks.label_coding import check_classes
from fedkd.data.labels import LabelSpec, label_type
from fedkd.data.objects.conversion import class_column
from fedkd.data.objects.pandas_metadata import declared_order, label_dtypes
from fedkd.data.objects.sites import SERVER_KEY, SiteData
from fedkd.data.readers.cleaning import sort_class_names, to_label
from fedkd.data.readers.sources import ResolvedSource
from fedkd.data.roles import questions
from fedkd.data.roles.data_profile import (
    ColumnRoles,
    check_num_classes,
    infer_label_order,
    merge_columns,
    profile_sources,
    read_columns,
)
from fedkd.data.roles.groups import describe_repeats
from fedkd.data.roles.value_counts import ValueCounts, count_values
from fedkd.data.samples import format_truncated
from fedkd.data.schema import DataSchema
from fedkd.data.schema.readings import describe_readings
from fedkd.data.types.array import Arrays
from fedkd.errors import JOIN_TEXTS, ArgumentError, Notice, closest

PASS_GROUPS = (
    "Pass each site as `(X, y, groups)` with one ID per sample, or as a DataFrame or a Dataset of "
    "dicts with a column that `group` names."
)


@dataclass(frozen=True)
class InferredScenario:
    """A scenario without its ``data.source``.

    Attributes:
        settings: Its tables.
        columns: The columns that it reads.
        draft: The schema, if it was drafted from the private data.
        notices: The decisions that the user should know about.
    """

    settings: dict[str, Any]
    columns: list[str]
    draft: DataSchema | None
    notices: list[Notice]


def infer_scenario(
    sites: Sequence[SiteData],
    sources: Sequence[ResolvedSource],
    given: ColumnRoles,
    schema: DataSchema | None,
    bins: int | Bins | None,
    *,
    labels: Mapping[str, Any],
    codes: Mapping[str, str],
    keeps_constants: bool,
    min_document_frequency: int = 1,
) -> InferredScenario:
    """Infer the columns' roles, the classes and the schema, without asking questions.

    Args:
        sites: The sites, followed by any data of the server. Those count for the classes, bins and
            schema, but the clients' data alone decide which columns are read.
        sources: The files of each site.
        given: The roles that arguments set.
        schema: The user's schema, if any.
        bins: The bins of a continuous label, their number, 0 for classes, or None to infer them.
        labels: The overrides of the ``labels`` table.
        codes: An example from each column of strings that was made categorical.
        keeps_constants: Whether constant columns stay inputs, since a user's model may need them.
        min_document_frequency: The privacy setting, which a drafted schema obeys.

    Raises:
        DataError: If a role is ambiguous or a file is invalid.
        ValueError: If the sites do not match each other or the schema.
    """
    tables = {
        f"`{s.key}`": read_columns(source, label=given.label)
        for s, source in zip(sites, sources, strict=True)
    }
    clients = [site for site in sites if site.key != SERVER_KEY]
    client_tables = dict(list(tables.items())[: len(clients)])
    columns = list(merge_columns(list(client_tables.values())))
    index = [name for name in columns if any(name in site.index for site in clients)]
    roles, left_out, notices = _choose_roles(
        client_tables, columns, given, sites[0].unnamed_shape, index
    )
    if keeps_constants and roles.features and not roles.text:
        kept = {*roles.features, *(name for name in left_out if left_out[name] == IS_CONSTANT)}
        roles = replace(roles, features=tuple(name for name in columns if name in kept))
        left_out = {name: reason for name, reason in left_out.items() if name not in kept}
    unused_levels = (name for name in index if name not in (roles.label, roles.text, roles.group))
    left_out |= dict.fromkeys(unused_levels, "in the index; `reset_index` makes it a column")
    label = str(roles.label)
    cells = {site.key: tables[f"`{site.key}`"].get(label, ()) for site in sites}
    dtypes = label_dtypes([frame for site in sites for frame in site.frames.values()], label)
    if dtypes and bins is None:
        bins = 0
    if not isinstance(bins, Bins):
        bins, guesses = interview.choose_bins(tables, roles, bins, can_ask=False)
        notices += guesses
    if not bins:  # Every run checks the server's classes, whichever entry point it came through.
        _refuse_ids(label, (cells[site.key] for site in clients), columns)
        notices += check_classes({site.key: cells[site.key] for site in clients}, label, labels)
    if given.features and any(map(len, cells.values())):  # The columns of npz files are numbered.
        roles = replace(roles, features=_declared_features(given.features, roles, columns))
        declared = {*roles.features, label, roles.group}
        left_out = {name: "not declared as an input" for name in columns if name not in declared}
    _check_features(sites, tables, roles.features)
    profile, left_out = interview.profile_tables(
        sources[: len(clients)], client_tables, roles, bins, left_out
    )
    if len(clients) < len(sites) and not bins:
        pooled = profile_sources(sources, columns, replace(roles, group=None))
        profile = replace(profile, class_counts=pooled.class_counts)
    class_names = sort_class_names(profile.class_counts)
    positions, conflicts = declared_order([] if bins else dtypes, class_names)
    notices += conflicts
    order = None if bins else positions or infer_label_order(label, class_names)
    names = [site.name for site in clients]
    text = scaffold_scenario("fit", names, profile, order or {}, None, transfer=TransferChoice())
    settings = tomllib.loads(text)
    draft = (
        None if schema else draft_data_schema(profile, [*tables.values()], min_document_frequency)
    )
    if schema or draft:
        settings["data"]["schema"] = schema or draft
    if not bins:
        settings["labels"]["original"] = _original_labels(sites, cells, label, class_names)
    used = list(filterfalse(set(profile.unused).__contains__, columns))
    notices += _describe_choices(given, roles, left_out, bins, client_tables)
    if draft:
        notices += describe_readings(draft, list(tables.values()))
        notices += [
            _describe_strings(name, codes[name]) for name in roles.features if name in codes
        ]
    return InferredScenario(settings, used, draft, notices)


def tensor_scenario(
    sites: Sequence[SiteData],
    server: SiteData | None,
    given: ColumnRoles,
    input_type: str,
    unused: Mapping[str, Any],
) -> InferredScenario:
    """Return the scenario for arrays or images, which have no columns to infer anything from.

    Args:
        sites: The sites.
        server: Any data of the server, which may add classes.
        given: The names of their label column and any group column.
        input_type: "array" or "image".
        unused: The arguments of ``fit`` that must not be set, by name.
    """
    for key, value in unused.items():
        if value is not None and value is not False:
            raise ArgumentError("$key only applies to tables and texts.", key=key, hint="Omit it.")
    for site in sites:
        if given.group and any(given.group not in frame for frame in site.frames.values()):
            message = f"$key is $value, but `{site.key}` has no such column."
            raise ArgumentError(message, key="group", value=given.group, hint=PASS_GROUPS)
    if input_type == Arrays.name:
        _check_arrays(sites)
    label = str(given.label)
    if server and server.tensor_type:
        sites = [*sites, server]
    cells = {site.key: site.frames["train"][label].tolist() for site in sites}
    class_names = sort_class_names({to_label(cell) for part in cells.values() for cell in part})
    group = {"group_column": given.group} if given.group else {}
    settings = {
        "name": "fit",
        "data": {"input_type": input_type, "label_column": label, **group},
        "labels": {"original": _original_labels(sites, cells, label, class_names)},
    }
    return InferredScenario(settings, list(sites[0].frames["train"]), None, [])


def _are_text_pairs(tables: interview.Tables, names: Sequence[str], given: ColumnRoles) -> bool:
    """Guess whether two unnamed columns are texts, rather than a table's numbers or categories."""
    if given.text is not None:
        return False
    columns = merge_columns(list(tables.values()))
    counts = count_values({name: columns[name] for name in names})
    words = [count.words_per_row for count in counts.values()]
    return min(words) > 0 and (given.input_type == "text" or max(words) > 1)


def _check_arrays(sites: Sequence[SiteData]) -> None:
    """Refuse samples of several shapes now, since any advice on public data would be premature."""
    schema = None
    for site in sites:
        samples = site.frames["train"].iloc[:, 0]
        arrays = Arrays.from_columns({"x": samples}, f"`{site.key}`", None)
        schema = schema or arrays.schema
        arrays.conform(schema, f"`{site.key}`")


def _choose_roles(
    tables: interview.Tables,
    columns: Sequence[str],
    given: ColumnRoles,
    unnamed_shape: tuple[int, ...] | None,
    index: Collection[str],
) -> tuple[ColumnRoles, dict[str, str], list[Notice]]:
    """Return the roles, why some columns are not inputs (by name), and warnings about guesses."""
    lacks_group = given.group and any(given.group not in table for table in tables.values())
    if unnamed_shape is not None and (given.text or lacks_group):
        key = "text" if given.text else "group"
        hint = "Omit it, or pass DataFrames." if given.text else PASS_GROUPS
        raise ArgumentError("$key names a column, but X has no column names.", key=key, hint=hint)
    if unnamed_shape is not None:
        cells = merge_columns(list(tables.values()))[str(given.label)]
        notices = questions.check_label_lists(str(given.label), cells, is_chosen=True)
        group = given.group or None
        if unnamed_shape == ():
            return ColumnRoles("text", given.label, None, group=group), {}, notices
        # `predict` finds an array's columns by position, so all of them stay.
        roles = ColumnRoles("", given.label, None, tuple(columns[: unnamed_shape[0]]), group=group)
        if unnamed_shape == (2,) and _are_text_pairs(tables, roles.features, given):
            roles = replace(roles, input_type="pair")
        return roles, {}, notices
    roles, left_out, notices = interview.choose_roles(
        tables, given, can_ask=False, confirm=False, index=index
    )
    for key, name in (("label", roles.label), ("text", roles.text)):
        if name is None:
            shared = [column for column in columns if all(column in t for t in tables.values())]
            message = f"Cannot tell which column is the {key}. All sites have $value."
            hint = f"Name it with `{key}=`." + (f" {JOIN_TEXTS}" if key == "text" else "")
            raise ArgumentError(message, key=key, value=shared, code="undetected_column", hint=hint)
    has_rows = any(len(table[str(roles.label)]) for table in tables.values())  # unlike npz files
    if has_rows and not (roles.text or roles.features or given.features):
        found = "; ".join(f"{key} has {format_truncated(list(t))}" for key, t in tables.items())
        message = f"$key share no input column, other than IDs and copies of the label: {found}."
        hint = "Use the same column names at all sites. For texts, name their column with `text=`."
        raise ArgumentError(message, key="sites", code="no_input_columns", hint=hint)
    return roles, left_out, notices


def _refuse_ids(label: str, parts: Iterable[Sequence[Any]], columns: Sequence[str]) -> None:
    """Refuse a label of IDs as such. Later, they would look like sites with different codings."""
    count = count_values({label: chain_cells(parts)}).get(label)
    if count and count.num_values > 1:
        sizes = Counter(dict(zip(count.names, count.sizes.tolist(), strict=True)))
        del sizes[""]
        check_num_classes(label, sizes, [name for name in columns if name != label])


def _declared_features(
    declared: Sequence[str], roles: ColumnRoles, columns: Sequence[str]
) -> tuple[str, ...]:
    """Return the declared inputs. No cell affects this choice, as differential privacy requires."""
    present = set(columns)
    for name in declared:
        if name not in present:
            raise ArgumentError(
                "The column $value is declared, but no site has it.",
                key="schema",
                value=name,
                suggestion=closest(name, columns),
                hint=f"The columns are {format_truncated(columns)}.",
            )
    return tuple(name for name in declared if name not in (roles.label, roles.group))


def _check_features(
    sites: Sequence[SiteData], tables: interview.Tables, features: Sequence[str]
) -> None:
    """Refuse a site that has no more than half of the inputs, which suggests other names."""
    for site, table in zip(sites, tables.values(), strict=True):
        absent = [name for name in features if name not in table]
        if absent and 2 * len(absent) >= len(features):
            hint = f"It has {format_truncated(list(table))}. Use the same names at all sites."
            message = "$key lacks the input columns $value."
            raise ArgumentError(message, key=site.key, value=absent, hint=hint)


def _original_labels(
    sites: Sequence[SiteData],
    cells: Mapping[str, Sequence[Any]],
    label: str,
    class_names: Sequence[str],
) -> dict[str, Any]:
    """Return the user's label for each class name, or nothing if the names imply the labels."""
    original: dict[str, Any] = {}
    for site in sites:
        if isinstance(site.data, ResolvedSource):
            if site.data.files["train"][0].suffix.lower() in (".csv", ".tsv"):
                continue  # Their cells have no type.
        elif classes := class_column(site.data["train"]):
            return dict(classes.original)
        elif names := _declared_classes(site.data["train"], label):
            if set(class_names) <= set(names):
                return {name: index for index, name in enumerate(names)}
            continue  # Its indices leave no room for the classes that it lacks.
        own = {to_label(cell): cell for cell in cells[site.key]}
        # One missing label turns a site's integers into floats, so other sites take precedence.
        original = own | original if label_type(own.values()) == "float" else original | own
    labels = [original.get(name) for name in class_names]
    if None in labels or label_type(labels) == "auto":
        return {}
    labels = LabelSpec(original=original).decode(class_names).tolist()  # in one type
    implied = LabelSpec().decode(class_names).tolist()
    if labels == implied and label_type(labels) == label_type(implied):
        return {}
    return dict(zip(class_names, labels, strict=True))


def _declared_classes(frame: Any, label: str) -> Collection[str]:
    """Return the names of a Dataset's ``ClassLabel`` column, whose cells are indices."""
    features = getattr(frame, "features", None)
    return getattr(features[label], "names", ()) if isinstance(features, Mapping) else ()


def _describe_strings(name: str, example: str) -> Notice:
    text = (
        f"The column {name!r} is read as categories, such as {example!r}. If it is a quantity, "
        "convert it with `pd.to_numeric`."
    )
    return Notice(text, code="ambiguous_reading", column=name, example=example)


def _describe_group(name: str, tables: interview.Tables) -> Notice:
    count = ValueCounts(merge_columns(list(tables.values()))[name])
    text = (
        f"{describe_repeats(name, count)}, which look like IDs, so it is the group: rows with the "
        "same ID stay in one split, and share a privacy budget. If it is a category, pass "
        "`--group none`."
    )
    return Notice(text, "inferred_group")


def _describe_choices(
    given: ColumnRoles,
    roles: ColumnRoles,
    left_out: Mapping[str, str],
    bins: Bins | None,
    tables: interview.Tables,
) -> list[Notice]:
    notices = []
    if given.label is None and roles.label != "label":
        notices.append(Notice(f"Took the column {roles.label!r} as the label.", "inferred_label"))
    if given.group is None and roles.group:
        notices.append(_describe_group(roles.group, tables))
    if bins:
        text = f"{roles.label!r} is continuous: `predict` gives a bin, `predict_expected` a number."
        notices.append(Notice(text, "binned_label"))
    for reason in dict.fromkeys(left_out.values()):
        if reason == NAMES_THE_SITE:  # Nothing is lost: each client's model has its intercepts.
            continue
        names = [repr(name) for name in left_out if left_out[name] == reason]
        notices.append(Notice(f"Left out {format_truncated(names)}: {reason}.", "unused_columns"))
    return notices
