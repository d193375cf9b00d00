"""The settings that ``fedkd.fit`` infers from its sites."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal
from functools import partial
from typing import Any

from fedkd.app.infer.inheritance import NO_PARENT, Inheritance
from fedkd.app.infer.request import UserRequest
from fedkd.app.infer.settings import (
    classifier_settings,
    draft_data_schema,
    one_client_per_site,
    topic_settings,
)
from fedkd.app.infer.site_roles import (
    choose_site_roles,
    describe_choices,
    read_public_columns,
    read_site_tables,
)
from fedkd.columns.cells import chain_cells
from fedkd.data.bins import Bins
from fedkd.data.checks.label_coding import check_classes, require_labels
from fedkd.data.class_table import ClassTable
from fedkd.data.config import LabelsConfig
from fedkd.data.labels import LabelSpec, label_type
from fedkd.data.objects.conversion import class_column
from fedkd.data.objects.pandas_metadata import declared_order, label_dtypes
from fedkd.data.objects.sites import SERVER_KEY, SiteData
from fedkd.data.readers.cleaning import sort_class_names, to_label
from fedkd.data.roles.choices import choose_text
from fedkd.data.roles.data_profile import (
    ColumnRoles,
    Columns,
    DataProfile,
    Tables,
    check_num_classes,
    merge_columns,
    profile_sources,
    read_tables,
)
from fedkd.data.roles.features import IS_CONSTANT, explain_unused, profile_tables
from fedkd.data.roles.label_column import LabelColumn, describe_classes, read_label_column
from fedkd.data.roles.texts import settle_text
from fedkd.data.roles.value_counts import count_values
from fedkd.data.samples import format_truncated
from fedkd.data.schema import DataSchema
from fedkd.data.schema.extension import extend_draft
from fedkd.data.schema.notations import unify_notations
from fedkd.data.schema.readings import describe_readings
from fedkd.errors import ArgumentError, Notice, closest
from fedkd.text import sanitize


@dataclass(frozen=True)
class InferredScenario:
    """A scenario without its ``data.source``.

    Attributes:
        settings: Its tables.
        notices: The decisions that the user should know about.
        label: How the label column was read, unless the scenario finds topics.
    """

    settings: dict[str, Any]
    notices: list[Notice]
    label: LabelColumn | None = None

    def describe_label(self, labels: LabelsConfig) -> list[Notice]:
        """Say in one line how any label is read, given the final ``labels`` settings."""
        if (column := self.label) is None:
            return []
        name = column.profile.label
        if labels.bins:
            text = (
                f"The label {name!r} is a quantity, in {len(labels.bins) - 1} bins: `predict` "
                "gives a bin, and `predict_expected` a number."
            )
            text += " For class codes, pass `bins=0`." * labels.drafted
            return [Notice(text, code="inferred_label", column=name, kind="quantity")]
        classes = labels.keep or column.classes
        positions = None
        if labels.resolved_geometry in ("ordinal", "hybrid"):
            ranks = {name: rank for rank, name in enumerate(classes)}
            positions = labels.values if isinstance(labels.values, dict) else ranks
        text = f"The label {name!r} has {describe_classes(classes, positions)}"
        if labels.resolved_geometry == "onehot":
            text += ", without an order"
            if column.positions is None:
                text += ". If they are ratings, pass `overrides={'labels.geometry': 'ordinal'}`"
        if column.unlabeled:
            markers = " or ".join(map(repr, column.unlabeled))
            text += f". The {sum(column.unlabeled.values()):,} rows with {markers} are unlabeled"
        kind = "scale" if positions else "classes"
        return [Notice(sanitize(f"{text}."), code="inferred_label", column=name, kind=kind)]


def infer_scenario(
    request: UserRequest,
    sites: Sequence[SiteData],
    given: ColumnRoles,
    schema: DataSchema | None,
    bins: int | Bins | None,
    *,
    labels: Mapping[str, Any],
    keeps_constants: bool,
    has_backbone: bool = False,
    parent: Inheritance = NO_PARENT,
) -> InferredScenario:
    """Infer the columns' roles, the classes and the schema, without asking questions.

    Args:
        request: The user's settings.
        sites: The sites, followed by any data of the server. Those count for the classes, bins and
            schema, but the clients' data alone decide which columns are read.
        given: The roles that arguments set.
        schema: The user's schema, if any.
        bins: The bins of a continuous label, their number, 0 for classes, or None to infer them.
        labels: The overrides of the ``labels`` table.
        keeps_constants: Whether constant columns stay inputs, since a user's model may need them.
        has_backbone: Whether the user's models are backbones, which decide the size of images.
        parent: The columns and classes of any earlier student, which the new one keeps.

    Raises:
        DataError: If a role is ambiguous or a file is invalid.
        ValueError: If the sites do not match each other or the schema.
    """
    tables, codes = read_site_tables(sites, given)
    clients = [site for site in sites if site.key != SERVER_KEY]
    is_tensor = clients[0].tensor_type is not None
    if clients[0].unnamed_shape is None and not is_tensor:  # Unnamed columns have no roles.
        own = list(tables.values())[: len(clients)]
        given = parent.complete_roles(given, list(merge_columns(own)))
        tables, given = settle_text(tables, given, partial(read_public_columns, request.public))
    client_tables = dict(list(tables.items())[: len(clients)])
    columns = list(merge_columns(list(client_tables.values())))
    roles, left_out, notices = choose_site_roles(clients, client_tables, given)
    roles, left_out = _keep_needed_columns(
        roles, left_out, columns, parent, keeps_constants=keeps_constants
    )
    label = str(roles.label)
    cells = {site.key: tables[f"`{site.key}`"].get(label, ()) for site in sites}
    if given.features and any(map(len, cells.values())):  # The columns of npz files are numbered.
        roles = replace(roles, features=_declared_features(given.features, roles, columns, parent))
        declared = {*roles.features, label, roles.group}
        left_out = {name: "not declared as an input" for name in columns if name not in declared}
    dtypes = label_dtypes([frame for site in sites for frame in site.frames.values()], label)
    summarize = partial(_profile_sites, sites, tables, roles, labels=labels, known=parent.classes)
    column = read_label_column(
        tables, roles, summarize, bins=0 if dtypes and bins is None else bins, settings=labels
    )
    profile = column.profile
    positions, conflicts = declared_order(dtypes, column.classes)
    notices += [*column.guesses, *conflicts]
    order = positions or (None if profile.bins else _choose_order(column, parent))
    division = one_client_per_site(len(clients))
    settings = {"name": "fit", **classifier_settings(request, profile, order, division)}
    parts = list(tables.values())
    draft = None
    if not (schema or is_tensor):  # The run takes the layout of tensors from its queries.
        draft = draft_data_schema(profile, parts, request, has_backbone=has_backbone)
    draft = draft and extend_draft(draft, parent.schema)
    if schema or draft:
        settings["data"]["schema"] = schema or draft
    if not profile.bins:
        class_names = sort_class_names(profile.class_counts)
        settings["labels"]["original"] = _original_labels(
            sites, cells, profile.numberings, class_names, parent.classes.inherited
        )
    left_out = explain_unused(profile, client_tables, left_out)
    notices += describe_choices(given, roles, left_out, client_tables)
    if draft:
        notices += describe_readings(
            draft, unify_notations([_select(part, draft.names) for part in parts])
        )
        notices += [
            _describe_strings(name, codes[name]) for name in roles.features if name in codes
        ]
    return InferredScenario(settings, notices, column)


def _select(table: Columns, names: Sequence[str]) -> Columns:
    return {name: table[name] for name in names if name in table}


def _profile_sites(
    sites: Sequence[SiteData],
    tables: Tables,
    roles: ColumnRoles,
    bins: Bins | None,
    *,
    labels: Mapping[str, Any],
    known: ClassTable,
) -> DataProfile:
    """Check the clients' inputs and labels, and summarize them with the server's classes."""
    label = str(roles.label)
    keys = [site.key for site in sites if site.key != SERVER_KEY]
    sources = [site.source for site in sites]
    client_tables = dict(list(tables.items())[: len(keys)])
    columns = list(merge_columns(list(client_tables.values())))
    if not bins:
        cells = {key: tables[f"`{key}`"].get(label, ()) for key in keys}
        _refuse_ids(label, cells.values(), columns)
        require_labels(cells, label)
    _check_features(sites, tables, roles.features)
    profile = profile_tables(sources[: len(keys)], client_tables, roles, bins, known_classes=known)
    if bins:
        return profile
    # Every run checks the server's classes, whichever entry point it came through.
    check_classes(dict(zip(keys, profile.site_labels, strict=True)), label, labels, profile.classes)
    if len(keys) == len(sites):
        return profile
    pooled = profile_sources(sources, columns, replace(roles, group=None), known_classes=known)
    return replace(profile, class_counts=pooled.class_counts, numberings=pooled.numberings)


def _choose_order(column: LabelColumn, parent: Inheritance) -> Mapping[str, Decimal] | None:
    """Return the positions that the classes' names imply, or None to keep a parent's geometry."""
    if parent.places(column.classes):
        return None
    # The parent's geometry then refuses the new classes, and asks for their positions.
    return column.positions or (None if parent.spec else {})


def _keep_needed_columns(
    roles: ColumnRoles,
    left_out: dict[str, str],
    columns: Sequence[str],
    parent: Inheritance,
    *,
    keeps_constants: bool,
) -> tuple[ColumnRoles, dict[str, str]]:
    """Take back a table's columns that were left out, but that a parent or a user's model reads."""
    if not ((keeps_constants or parent.schema.fields) and roles.features and not roles.text):
        return roles, left_out
    kept = set(roles.features).union(
        name
        for name, reason in left_out.items()
        if name in parent.columns or (keeps_constants and reason == IS_CONSTANT)
    )
    roles = replace(roles, features=tuple(name for name in columns if name in kept))
    return roles, {name: reason for name, reason in left_out.items() if name not in kept}


def topic_scenario(
    request: UserRequest, sites: Sequence[SiteData], given: ColumnRoles, num_topics: int
) -> InferredScenario:
    """Return the scenario that finds topics.

    Args:
        request: The user's settings.
        sites: The sites.
        given: The roles that arguments set. The text column may remain to be inferred.
        num_topics: The number of topics.
    """
    read = read_tables([site.source for site in sites], given)
    tables, given = settle_text(read, given, partial(read_public_columns, request.public))
    roles = replace(given, text=choose_text(tables, given), label=given.label or "label")
    settings = topic_settings(request, roles, num_topics, one_client_per_site(len(sites)))
    return InferredScenario({"name": "topics", **settings}, [])


def _refuse_ids(label: str, parts: Iterable[Sequence[Any]], columns: Sequence[str]) -> None:
    """Refuse a label of IDs as such. Later, they would look like sites with different codings."""
    count = count_values({label: chain_cells(parts)}).get(label)
    if count and count.num_values > 1:
        sizes = Counter(dict(zip(count.names, count.sizes.tolist(), strict=True)))
        del sizes[""]
        check_num_classes(label, sizes, [name for name in columns if name != label])


def _declared_features(
    declared: Sequence[str], roles: ColumnRoles, columns: Sequence[str], parent: Inheritance
) -> tuple[str, ...]:
    """Return the declared inputs. No cell affects this choice, as differential privacy requires."""
    present = set(columns)
    for name in declared:
        if name not in present:
            remedy = " The parent reads it, so pass it as an empty one." * (name in parent.columns)
            raise ArgumentError(
                "The column $value is declared, but no site has it.",
                key="schema",
                value=name,
                suggestion=closest(name, columns),
                hint=f"The columns are {format_truncated(columns)}.{remedy}",
            )
    return tuple(name for name in declared if name not in (roles.label, roles.group))


def _check_features(sites: Sequence[SiteData], tables: Tables, features: Sequence[str]) -> None:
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
    numberings: Sequence[Sequence[str] | None],
    class_names: Sequence[str],
    inherited: Mapping[str, Any],
) -> dict[str, Any]:
    """Return the user's label for each class name, or nothing if the names imply the labels."""
    original: dict[str, Any] = {}
    for site, names in zip(sites, numberings, strict=True):
        classes = class_column(site.splits.get("train"))
        if classes or names:
            numbers = classes.original if classes else {n: i for i, n in enumerate(names or ())}
            # Its numbers must have room for all classes, and an update keeps its parent's labels.
            is_complete = classes or numbers.keys() >= set(class_names)
            if is_complete and numbers.items() >= inherited.items():
                return dict(numbers)
        elif not (site.files and site.files.files["train"][0].suffix.lower() in (".csv", ".tsv")):
            own = {to_label(cell): cell for cell in cells[site.key]}  # Those files have no types.
            # One missing label turns a site's integers into floats, so other sites take precedence.
            original = own | original if label_type(own.values()) == "float" else original | own
    original = LabelSpec(original=original | dict(inherited)).complete(class_names)
    if not original or label_type(original.values()) == "auto":
        return {}
    labels = LabelSpec(original=original).decode(class_names).tolist()  # in one type
    implied = LabelSpec().decode(class_names).tolist()
    if labels == implied and label_type(labels) == label_type(implied):
        return {}
    return dict(zip(class_names, labels, strict=True))


def _describe_strings(name: str, example: str) -> Notice:
    text = (
        f"The column {name!r} is read as categories, such as {example!r}. If it is a quantity, "
        "convert it with `pd.to_numeric`."
    )
    return Notice(text, code="ambiguous_reading", column=name, example=example)
