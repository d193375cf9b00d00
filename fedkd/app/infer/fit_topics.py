"""Turn the arguments of ``fedkd.fit(sites, topics=...)`` into the settings of a topic scenario."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from fedkd._utils.permissions import (
    make_private_store,
)
from fedkd.app.binding.python_inputs import words_column
from fedkd.app.binding.python_models import with_models
from fedkd.app.infer.fit_scenario import InferredScenario
from fedkd.app.infer.interview import choose_text
from fedkd.data.objects.sites import SiteData
from fedkd.data.objects.snapshots import FrameWriter
from fedkd.data.readers.sources import resolve_sources
from fedkd.data.roles.data_profile import ColumnRoles, read_columns
from fedkd.errors import ArgumentError


def with_encoder(overrides: Any, student: Any, **arguments: object) -> Any:
    """Add the encoder that ``student`` names to the ``overrides`` of ``fit``.

    Raises:
        ValueError: If it names none, or if one of the other ``arguments``, which only apply to
            classifiers, is given.
    """
    hints = {
        "epsilon": "Topic models do not support differential privacy.",
        "teachers": "Configure neural teachers in `overrides`, under 'topics.teacher'.",
    }
    for key, value in arguments.items():
        if value is not None:
            message = "$key only applies to classifiers, but `topics` is given."
            raise ArgumentError(message, key=key, hint=hints.get(key, "Remove it."))
    return with_models(overrides, **{"topics.encoder": encoder_name(student)})


def encoder_name(student: Any) -> str | None:
    """Return the sentence encoder that the argument ``student`` names, or None for TF-IDF.

    Example:
        >>> encoder_name({"model": "encoder", "name": "intfloat/e5-small-v2"}), encoder_name("bow")
        ('intfloat/e5-small-v2', None)
    """
    if student in (None, "bow", {"model": "bow"}):
        return None
    is_table = isinstance(student, Mapping) and student.keys() == {"model", "name"}
    name = student["name"] if is_table and student["model"] == "encoder" else student
    if not isinstance(name, str | Path) or name == "encoder":
        raise ArgumentError(
            "With `topics`, $key must name a sentence encoder, but it is $value.",
            key="student",
            value=repr(student),
            hint="Pass `{'model': 'encoder', 'name': DIRECTORY_OR_HUB_ID}`, or only that name.",
        )
    return str(name)


def topic_scenario(
    sites: Sequence[SiteData],
    writer: FrameWriter,
    given: ColumnRoles,
    num_topics: int,
    changes: dict[str, Any],
) -> InferredScenario:
    """Return a topic scenario, apart from its ``data.source``.

    Args:
        sites: Each site's documents.
        writer: Saves temporary files, from which the text column is inferred.
        given: The text, label and group columns that the user has named.
        num_topics: The number of topics.
        changes: The user's overrides.
    """
    make_private_store(writer.root)
    with TemporaryDirectory(dir=writer.root) as folder:
        specs = [site.save(replace(writer, root=Path(folder))) for site in sites]
        tables = {source.spec: read_columns(source) for source in resolve_sources(specs)}
    columns = {
        "text_column": choose_text(tables, given, can_ask=False),
        "label_column": given.label or "label",
        "group_column": given.group,
    }
    data = {key: name for key, name in columns.items() if name}
    settings = {
        "name": "topics",
        "data": {**data, "on_bad_rows": "drop"},
        "topics": {"student": {"num_topics": num_topics}},
    }
    return InferredScenario(settings, [*data.values(), *words_column(changes)], None, [])
