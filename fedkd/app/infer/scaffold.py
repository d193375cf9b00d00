"""Generate a commented starter scenario for a user's dataset."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal
from pathlib import Path

from fedkd.app.report.parts import render_template
from fedkd.app.scenario.paths import relative_path
from fedkd.data.bins import bin_names
from fedkd.data.readers.cleaning import sort_class_names
from fedkd.data.roles.data_profile import Columns, DataProfile
from fedkd.data.schema import DataSchema, apply_schema, draft_schema
from fedkd.data.types.image import Images
from fedkd.text import sanitize

SCHEMA_FILE = "fedkd-schema.json"
DEFAULT_NUM_CLIENTS = 4
_MAX_PUBLIC = 2000
_SMALL_DATASET_SIZE = 1000
_MAX_SHOWN = 10
_MIN_SIZE_FOR_BINNED_MLP = 250  # samples per client
_MIN_BINS = 3
_MAX_BINS = 20
_LINE_WIDTH = 100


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
    profile: DataProfile, tables: Sequence[Columns], min_document_frequency: int = 1
) -> DataSchema | None:
    """Draft the schema of tables or images from the private data. Other inputs have none."""
    if isinstance(profile.inputs, Images):
        return DataSchema(origin="drafted", image=profile.inputs.draft_schema())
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


def scaffold_scenario(
    name: str,
    sources: Sequence[str],
    profile: DataProfile,
    order: Mapping[str, Decimal],
    num_clients: int | None,
    *,
    transfer: TransferChoice,
    data_schema: str | None = None,
    repair_cells: bool = False,
) -> str:
    """Return a commented TOML scenario for one dataset, or for one dataset per client.

    Args:
        name: Name of the scenario.
        sources: Dataset names, or paths relative to the scenario file.
        profile: Columns, classes and size of the data.
        order: Position of each class if the classes are ordinal, and otherwise empty.
        num_clients: Number of clients, or None to derive it from the data.
        transfer: Where the transfer set comes from.
        data_schema: Name of the drafted schema file beside the scenario, if there is one.
        repair_cells: Whether the data has cells that violate that schema.
    """
    by_source = len(sources) > 1 and not profile.domain and num_clients in (None, len(sources))
    num_clients = num_clients or default_num_clients(profile, transfer)
    num_clients = len(sources) if by_source else num_clients
    client_size = _num_private(profile, transfer) / num_clients
    is_binned_table = profile.bins is not None and profile.inputs.name == "table"
    return render_template(
        "scenario.toml.jinja",
        schema_file=SCHEMA_FILE,
        name=name,
        sources=sources,
        by_source=by_source,
        data_schema=data_schema,
        repair_cells=repair_cells,
        profile=profile,
        summary=f"{profile.num_samples:,} samples; classes: {describe_labels(profile)}",
        is_small=profile.text and profile.num_samples < _SMALL_DATASET_SIZE,
        class_names=sort_class_names(profile.class_counts),
        suggest_ordinal=2 < len(profile.class_counts) <= _MAX_SHOWN,
        order=sorted(order.items(), key=lambda item: item[1]),
        num_clients=num_clients,
        linear_teacher=is_binned_table and client_size < _MIN_SIZE_FOR_BINNED_MLP,
        transfer=transfer,
        quote=_quote,
        comment=_comment,
    )


def scaffold_topics(
    name: str,
    sources: list[str],
    columns: tuple[str | None, str | None, str | None],
    num_topics: int,
    num_clients: int | None,
    *,
    public: str | None,
) -> str:
    """Return a TOML scenario that finds topics.

    Args:
        name: Name of the scenario.
        sources: Raw texts, as names or as paths relative to the scenario file.
        columns: Names of their text, label and group columns. An OCTIS corpus has none.
        num_topics: Number of topics.
        num_clients: Number of clients. Defaults to one per source, or four for a single one.
        public: The source of public documents, which select distillation instead of clustering.
    """
    return render_template(
        "topics.toml.jinja",
        schema_file=SCHEMA_FILE,
        name=name,
        source=_quote(sources[0]) if len(sources) == 1 else f"[{', '.join(map(_quote, sources))}]",
        text_column=columns[0],
        label_column=columns[1],
        group_column=columns[2],
        public=public,
        num_topics=num_topics,
        num_clients=num_clients or (len(sources) if len(sources) > 1 else 4),
        quote=_quote,
    )


def describe_labels(profile: DataProfile) -> str:
    """List the first classes with their sample counts."""
    names = sort_class_names(profile.class_counts)
    if profile.bins:
        names = tuple(name for name in bin_names(profile.bins.edges) if name in names)
    shown = [f"{sanitize(name)} ({profile.class_counts[name]:,})" for name in names[:_MAX_SHOWN]]
    more = [f"and {len(names) - _MAX_SHOWN} more"] if len(names) > _MAX_SHOWN else []
    return ", ".join([*shown, *more])


def default_num_clients(profile: DataProfile, transfer: TransferChoice) -> int:
    """Suggest a client count: one per data domain, or else two to four based on dataset size."""
    private = _num_private(profile, transfer)
    max_clients = max(2, private // (5 * len(profile.class_counts)))
    return len(profile.domain_counts) or min(DEFAULT_NUM_CLIENTS, max_clients)


def default_num_bins(num_samples: int) -> int:
    """Suggest a number of bins, growing with the cube root of the data as in a histogram."""
    return min(max(round(math.cbrt(num_samples) * 2 / 3), _MIN_BINS), _MAX_BINS)


def suggest_num_public(profile: DataProfile) -> int:
    """Suggest how many samples to treat as public, for a user who has no other public data."""
    # Clients lose every copy of a transfer sample.
    return max(1, min(_MAX_PUBLIC, profile.num_records // 3))


def _num_private(profile: DataProfile, transfer: TransferChoice) -> int:
    return profile.num_samples - (transfer.num_disclosed or 0)


def _comment(text: str) -> str:
    """Format a one-line TOML comment, truncating long text."""
    line = f"# {sanitize(' '.join(text.split()))}"
    return line if len(line) <= _LINE_WIDTH else f"{line[: _LINE_WIDTH - 1]}…"


def _quote(value: str) -> str:
    """Quote a TOML string. JSON escapes the same characters, except DEL."""
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
