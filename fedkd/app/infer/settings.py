"""The settings that suit a dataset's profile. ``fit`` runs them, and ``fedkd init`` writes them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal
from pathlib import Path
from typing import Any

from fedkd.app.scenario.paths import relative_path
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
    min_document_frequency: int = 1,
    *,
    has_backbone: bool = False,
) -> DataSchema | None:
    """Draft the schema of tables or images from the private data. Other inputs have none.

    Args:
        profile: The data's inputs and label.
        tables: The columns of each site.
        min_document_frequency: The privacy setting, which the schema obeys.
        has_backbone: Whether a backbone reads the images. It has its own size and channels, so
            only deep images then need a schema, for their pixel range.
    """
    if isinstance(profile.inputs, Images):
        image = profile.inputs.draft_schema()
        if has_backbone:
            image = ImageSchema(pixel_range=image.pixel_range)
        return DataSchema(origin="drafted", image=image) if image != ImageSchema() else None
    if profile.inputs.name != "table" or not profile.features:
        return None
    schema = draft_schema(
        tables, profile.features, group=profile.group, min_document_frequency=min_document_frequency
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
    profile: DataProfile,
    order: Mapping[str, Decimal],
    num_sources: int,
    num_clients: int | None = None,
    transfer: TransferChoice = TransferChoice(),
    *,
    needs_network: bool = False,
) -> dict[str, Any]:
    """Return the tables of a scenario, without its name, ``data.source`` and ``data.schema``.

    Args:
        profile: Columns, classes and size of the data.
        order: Position of each class if the classes are ordinal, and otherwise empty.
        num_sources: Number of datasets. Several are one per client, unless a domain says otherwise.
        num_clients: Number of clients, or None to derive it from the data.
        transfer: Where the transfer set comes from.
        needs_network: Whether the teachers must be networks, as for embeddings or DP-SGD.
    """
    data = column_settings(profile, profile.inputs.name, lists_inputs=bool(profile.unused))
    if transfer.source:
        data["transfer"] = {"source": transfer.source}
    elif transfer.num_disclosed:
        data["transfer"] = {"from": "train", "max_samples": transfer.num_disclosed}
    elif len(profile.features) * DEFAULT_NUM_SAMPLED > MAX_QUERY_CELLS:
        data["transfer"] = {"max_samples": MAX_QUERY_CELLS // len(profile.features)}
    partition = "domain" if profile.domain else "iid"
    if num_sources > 1 and not profile.domain and num_clients in (None, num_sources):
        partition = "source"
        num_clients = num_sources
    num_clients = num_clients or default_num_clients(profile, transfer)
    # The default for texts stays open, since it depends on the methods and the privacy settings.
    model = profile.inputs.default_model
    student = {} if model == TEXT_MODEL else {"model": model}
    if transfer.backbone:
        student = {"model": "backbone", "name": transfer.backbone}
    teacher = dict(student)
    is_small = _num_private(profile, transfer) / num_clients < _MIN_SIZE_FOR_BINNED_MLP
    if profile.bins and profile.inputs.name == "table" and is_small and not needs_network:
        teacher = {"model": "sklearn", "estimator": "LogisticRegression"}
    return {
        "seeds": [0],
        "data": data,
        "labels": _label_settings(profile, order),
        "clients": {"count": num_clients, "partition": {"by": partition}},
        "teacher": teacher,
        "student": student,
        "method": [{"name": "knot"}],
    }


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


def topic_settings(roles: ColumnRoles, num_topics: int) -> dict[str, Any]:
    """Return the tables of a topic scenario, without its name, ``data.source`` and clients."""
    columns = {"text_column": roles.text, "label_column": roles.label, "group_column": roles.group}
    data = {key: name for key, name in columns.items() if name}
    if roles.text:  # An OCTIS corpus has no columns.
        data["on_bad_rows"] = "drop"
    return {"data": data, "topics": {"student": {"num_topics": num_topics}}}


def _label_settings(profile: DataProfile, order: Mapping[str, Decimal]) -> dict[str, Any]:
    if profile.bins:
        bins = {"bins": list(profile.bins.edges), "values": list(profile.bins.values)}
        return {
            "geometry": "ordinal",
            **bins,
            **({"drafted": True} if profile.bins.is_drafted else {}),
        }
    if not order:
        return {"geometry": "onehot"}
    ranked = sorted(order.items(), key=lambda item: item[1])
    values = {name: float(x) if x.as_tuple().exponent else int(x) for name, x in ranked}
    return {"geometry": "ordinal", "values": values}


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
