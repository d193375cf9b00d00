"""Turn a request and the profile of its data into settings, for ``fit`` and ``fedkd init`` alike.

A profile holds only facts about the data. Every choice that rests on them is made here, and none is
taken back later. Those that rest on the settings alone follow in the scenario's plan.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal
from pathlib import Path
from typing import Any

from fedkd.app.infer.request import UserRequest
from fedkd.app.scenario.paths import Table, relative_path
from fedkd.data.config import DEFAULT_NUM_SAMPLED
from fedkd.data.roles.data_profile import ColumnRoles, Columns, DataProfile
from fedkd.data.schema import DataSchema, ImageSchema, apply_schema, draft_schema
from fedkd.data.types.image import Images
from fedkd.models.spec import TEXT_MODEL

DEFAULT_NUM_CLIENTS = 4
MAX_QUERY_CELLS = 16_000_000  # in a table's synthetic queries, which then take about 1 GB
_MAX_PUBLIC = 2000
_MIN_SIZE_FOR_BINNED_MLP = 250  # samples per client


@dataclass(frozen=True)
class TransferChoice:
    """The origin of a new scenario's transfer set. By default, it is synthetic.

    Attributes:
        source: Real public data, as a name or a path relative to the scenario file.
        num_disclosed: Number of training samples that the user declares public.
        backbone: For images, the frozen model of teachers and student.
    """

    source: str | None = None
    num_disclosed: int | None = None
    backbone: str | None = None

    def lacks_public_data(self, profile: DataProfile) -> bool:
        """Return whether there is neither public data nor a generator for these inputs."""
        has_generator = profile.inputs.name in ("text", "pair", "table") or self.backbone
        return not (self.source or self.num_disclosed or has_generator)

    def relative_to(self, folder: Path) -> TransferChoice:
        """Make local paths relative to the scenario's ``folder``. Names stay as they are."""

        def locate(name: str | None) -> str | None:
            return relative_path(name, folder) if name and Path(name).exists() else name

        return replace(self, source=locate(self.source), backbone=locate(self.backbone))


def draft_data_schema(
    profile: DataProfile,
    tables: Sequence[Columns],
    request: UserRequest,
    *,
    has_backbone: bool = False,
) -> DataSchema | None:
    """Draft the schema of tables or images from the private data, unless public samples give it.

    Args:
        profile: The data's inputs and label. Other inputs than these have no schema.
        tables: The columns of each site.
        request: The user's settings, whose privacy thresholds the schema obeys.
        has_backbone: Whether a backbone reads the images. It has its own size and channels, so
            only deep images then need a schema, for their pixel range.
    """
    if request.takes_public_layout:
        return None
    if isinstance(profile.inputs, Images):
        image = profile.inputs.draft_schema()
        if has_backbone:
            image = ImageSchema(pixel_range=image.pixel_range)
        return DataSchema(origin="drafted", image=image) if image != ImageSchema() else None
    if profile.inputs.name != "table" or not profile.features:
        return None
    minimum = request.privacy.min_document_frequency
    schema = draft_schema(
        tables, profile.features, group=profile.group, min_document_frequency=minimum
    )
    if profile.label_schema:
        fields = (*schema.fields, *profile.label_schema.fields)
        schema = schema.model_copy(update={"fields": fields})
    return schema


def violates_schema(schema: DataSchema, profile: DataProfile, tables: Sequence[Columns]) -> bool:
    """Return whether an input cell violates a drafted schema, as stray text among numbers does."""
    inputs = schema.select(name for name in schema.names if name != profile.label)
    return any(found.is_violation for table in tables for found in apply_schema(inputs, table)[1])


def classifier_settings(
    request: UserRequest,
    profile: DataProfile,
    order: Mapping[str, Decimal] | None,
    clients: Table,
    transfer: TransferChoice = TransferChoice(),
) -> dict[str, Any]:
    """Return the tables of a scenario, without its name, ``data.source`` and ``data.schema``.

    They have no key that the user's own models or algorithms could not use.

    Args:
        request: The user's settings.
        profile: Columns, classes and size of the data.
        order: Position of each class if the classes are ordinal, and otherwise empty. None leaves
            the geometry to a parent.
        clients: The ``[clients]`` table.
        transfer: The options of ``fedkd init`` for the transfer set.
    """
    data = column_settings(profile, profile.inputs.name, lists_inputs=bool(profile.unused))
    is_wide = len(profile.features) * DEFAULT_NUM_SAMPLED > MAX_QUERY_CELLS
    if transfer.source:
        data["transfer"] = {"source": transfer.source}
    elif transfer.num_disclosed:
        data["transfer"] = {"from": "train", "max_samples": transfer.num_disclosed}
    elif is_wide and not request.has_public:
        data["transfer"] = {"max_samples": MAX_QUERY_CELLS // len(profile.features)}
    # The default for texts stays open, since it depends on the methods and the privacy settings.
    model = profile.inputs.default_model
    student = {} if model == TEXT_MODEL else {"model": model}
    if transfer.backbone:
        student = {"model": "backbone", "name": transfer.backbone}
    teacher = dict(student)
    is_small = _num_private(profile, transfer) / clients["count"] < _MIN_SIZE_FOR_BINNED_MLP
    if profile.bins and profile.inputs.name == "table" and is_small and not request.needs_network:
        teacher = {"model": "sklearn", "estimator": "LogisticRegression"}
    labels = _label_settings(profile, order, has_geometry=request.trains_student)
    settings = {"seeds": [0], "data": data, "labels": labels, "clients": clients}
    if request.trains_teachers and not request.has_teachers:
        settings["teacher"] = teacher
    if request.trains_student and not request.has_student:
        settings["student"] = student
    if request.algorithms is None:  # It is the default anyway, for the algorithms that take one.
        settings["method"] = [{"name": "knot"}]
    return settings


def one_client_per_site(num_sites: int) -> Table:
    """Return the ``[clients]`` table that makes each source a client under its own name."""
    return {"count": num_sites, "partition": {"by": "source"}}


def divide_files(
    profile: DataProfile, num_files: int, num_clients: int | None, transfer: TransferChoice
) -> Table:
    """Return the ``[clients]`` table of ``fedkd init``, whose one file may pool all sites.

    Args:
        profile: Columns, classes and size of the data.
        num_files: Number of datasets. Several are one per client, unless a domain says otherwise.
        num_clients: Number of clients, or None to derive it from the data.
        transfer: Where the transfer set comes from.
    """
    if num_files > 1 and not profile.domain and num_clients in (None, num_files):
        return one_client_per_site(num_files)
    count = num_clients or default_num_clients(profile, transfer)
    return {"count": count, "partition": {"by": "domain" if profile.domain else "iid"}}


def divide_corpus(num_files: int, num_clients: int | None) -> Table:
    """Return the ``[clients]`` table of ``fedkd init --topics``."""
    return {"count": num_clients or (num_files if num_files > 1 else DEFAULT_NUM_CLIENTS)}


def column_settings(roles: ColumnRoles, input_type: str, *, lists_inputs: bool) -> dict[str, Any]:
    """Return the keys of ``[data]`` that read columns in these roles.

    Args:
        roles: The columns to read.
        input_type: The type of the inputs, unless they are single texts.
        lists_inputs: Whether to name the features, because some columns have no role.
    """
    names_features = roles.features and (lists_inputs or input_type == "pair")
    settings = {
        "text_column": roles.text,
        "input_type": None if roles.text else input_type,
        "input_columns": list(roles.features) if names_features else None,
        "label_column": roles.label,
        "group_column": roles.group,
        "domain_column": roles.domain,
        "on_bad_rows": "drop",
    }
    return {key: value for key, value in settings.items() if value}


def topic_settings(
    request: UserRequest, roles: ColumnRoles, num_topics: int, clients: Table
) -> dict[str, Any]:
    """Return the tables of a topic scenario, without its name and ``data.source``.

    Args:
        request: The user's settings.
        roles: The columns to read.
        num_topics: The number of topics to find.
        clients: The ``[clients]`` table.
    """
    columns = {"text_column": roles.text, "label_column": roles.label, "group_column": roles.group}
    data = {key: name for key, name in columns.items() if name}
    if roles.text:  # An OCTIS corpus has no columns.
        data["on_bad_rows"] = "drop"
    settings: Table = {"data": data, "topics": {"student": {"num_topics": num_topics}}}
    if clients["count"] == 1 and not request.privacy.any_client_allows("embeddings"):
        # A single teacher would also send its latent vectors.
        settings["method"] = [{"name": "topics", "latent_weight": 0.0}]
    return settings | {"clients": clients}


def _label_settings(
    profile: DataProfile, order: Mapping[str, Decimal] | None, *, has_geometry: bool
) -> dict[str, Any]:
    """Return the ``[labels]`` table. Only a global student has a geometry."""
    ordinal = {"geometry": "ordinal"} if has_geometry else {}
    if profile.bins:
        bins = {"bins": list(profile.bins.edges), "values": list(profile.bins.values)}
        return {**ordinal, **bins, **({"drafted": True} if profile.bins.is_drafted else {})}
    if not order:
        return {"geometry": "onehot"} if has_geometry and order is not None else {}
    ranked = sorted(order.items(), key=lambda item: item[1])
    values = {name: float(x) if x.as_tuple().exponent else int(x) for name, x in ranked}
    return {**ordinal, "values": values}


def default_num_clients(profile: DataProfile, transfer: TransferChoice) -> int:
    """Suggest a client count: one per data domain, or else two to four based on dataset size."""
    private = _num_private(profile, transfer)
    max_clients = max(2, private // (5 * len(profile.class_counts)))
    return len(profile.domain_counts) or min(DEFAULT_NUM_CLIENTS, max_clients)


def suggest_num_public(profile: DataProfile) -> int:
    """Suggest how many samples to treat as public, for a user who has no other public data."""
    # Clients lose every copy of a transfer sample.
    return max(1, min(_MAX_PUBLIC, profile.num_records // 3))


def _num_private(profile: DataProfile, transfer: TransferChoice) -> int:
    return profile.num_samples - (transfer.num_disclosed or 0)
