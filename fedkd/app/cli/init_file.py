"""The scenario file that ``fedkd init`` writes: inferred settings as TOML, with comments."""

import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import tomli_w

from fedkd.data.bins import bin_names
from fedkd.data.readers.cleaning import sort_class_names
from fedkd.data.roles.data_profile import DataProfile
from fedkd.models.spec import TEXT_MODEL
from fedkd.results.formatting import shorten
from fedkd.text import sanitize

SCHEMA_FILE = "fedkd-schema.json"
BUNDLED_SCHEMA = Path(__file__).with_name("scenario.schema.json")  # written by `python -m docs`
_SMALL_DATASET_SIZE = 1000
_MAX_SHOWN = 10
_LINE_WIDTH = 100
_BESIDE = {  # The comment beside a key, or beside one of its values
    "seeds": "[0, 1, 2] adds standard deviations and takes three times as long",
    "schema": "derives from your files: review it before you share it",
    "group_column": "a person's rows stay in one split and one client",
    "domain_column": "assigns samples to clients",
    "drafted": "for DP, choose public edges, and delete this key and `values`",
    "on_bad_rows": "skip rows with an invalid input or no label",
    "on_bad_cells": "cells that the schema cannot read count as missing",
    'geometry = "ordinal"': 'nearby classes are smaller errors; "onehot": all equal',
    'geometry = "onehot"': "all errors have the same cost",
    'partition = { by = "domain" }': "one client per domain",
    'partition = { by = "source" }': "one client per file",
    'partition = { by = "iid" }': 'non-IID: { by = "dirichlet", alpha = 0.5 }',
    'name = "knot"': "optimal transport loss, whose costs [labels] sets",
}
_MODEL_NOTES = {
    "bow": 'The default for both, "bow" (bag of words), trains in seconds. It gets a hidden layer '
    "if a method needs one. student.encoder makes it more accurate on short texts.",
    "sklearn": "These clients are too small to learn the bins with a network. For DP-SGD or "
    'several rounds, replace both teacher keys with model = "mlp".',
    "mlp": 'For gradient boosting, set the teacher\'s model to "sklearn".',
}
_TOPIC_NOTES = {
    "topics": [
        "A sentence encoder finds better topics than word counts. It needs the extra `encoders`.",
        'encoder = "sentence-transformers/all-MiniLM-L6-v2"',
    ]
}


def render_scenario(settings: Mapping[str, Any], profile: DataProfile | None) -> str:
    """Return settings as TOML, with comments on how to change them. Topics have no ``profile``."""
    notes = _classifier_notes(settings, profile) if profile else _TOPIC_NOTES
    lines = [f"#:schema ./{SCHEMA_FILE}", *map(_comment, notes.get("", ()))]
    for name, value in settings.items():
        if name == "method":
            header = "[[method]]"
            (table,) = value
        elif isinstance(value, dict):
            header = f"[{name}]"
            table = value
        else:
            lines += _entries({name: value})
            continue
        lines += ["", header, *_entries(table), *map(_comment, notes.get(name, ()))]
    return "\n".join(lines) + "\n"


def _entries(table: Mapping[str, Any]) -> Iterator[str]:
    for key, value in table.items():
        line = _assignment(key, value)
        note = _BESIDE.get(line) or _BESIDE.get(key)
        yield f"{line} # {note}" if note else line


def _assignment(key: str, value: Any) -> str:
    """Return ``key = value``. A table or a list of numbers stays on one line."""
    name = tomli_w.dumps({key: 0}).removesuffix("0\n")
    if isinstance(value, dict):
        return f"{name}{{ {', '.join(_assignment(*item) for item in value.items())} }}"
    if isinstance(value, list) and not isinstance(value[0], str):
        return f"{name}{value}"
    return tomli_w.dumps({key: value}, indent=2).rstrip("\n")


def _classifier_notes(settings: Mapping[str, Any], profile: DataProfile) -> dict[str, list[str]]:
    """Return the comment lines below each table, and under "" those that open the file."""
    summary = f"{profile.num_samples:,} samples; classes: {describe_labels(profile)}"
    opening = [shorten(summary, _LINE_WIDTH - 2)]
    if profile.text and profile.num_samples < _SMALL_DATASET_SIZE:
        opening.append("This dataset is small: expect wide intervals.")
    data = _transfer_notes(settings["data"].get("transfer", {}))
    if profile.unused and settings["clients"]["partition"]["by"] == "iid":
        unused = ", ".join(profile.unused)
        note = f'domain_column = "…" assigns samples to clients; unused columns: {unused}'
        data.append(shorten(note, _LINE_WIDTH - 2))
    model = settings["teacher"].get("model", TEXT_MODEL)
    models = _MODEL_NOTES.get(model, "docs/scenario.md lists other models.")
    teachers = (
        "Each client trains a teacher on its data, and the server distills them into a student."
    )
    return {
        "": opening,
        "data": data,
        "labels": _label_notes(settings["labels"], profile),
        "teacher": textwrap.wrap(f"{teachers} {models}", _LINE_WIDTH - 2),
        "method": ['To compare with another method, such as "kd" or "lelp", add a table for it.'],
    }


def _transfer_notes(transfer: Mapping[str, Any]) -> list[str]:
    if "source" in transfer:
        return ["The transfer set has unlabeled public samples to predict, ideally 2,000 or more."]
    if transfer.keys() == {"max_samples"}:
        return ["The teachers predict synthetic rows. So wide a table only leaves memory for few."]
    if transfer:
        return [
            "The transfer samples are treated as public: the server and all clients see them.",
            '{ source = "public.csv" } uses separate public data instead.',
        ]
    return [
        "Teachers predict samples that are generated from the clients' summed statistics.",
        "To use real public data instead:",
        'transfer = { source = "public.csv" }',
    ]


def _label_notes(labels: Mapping[str, Any], profile: DataProfile) -> list[str]:
    if profile.bins:
        return [
            "The label is continuous, so the student predicts these bins and their expected value.",
            "`values` has the mean of each bin.",
        ]
    if "values" in labels or not 2 < len(profile.class_counts) <= _MAX_SHOWN:
        return []
    names = (
        _assignment(name, 0).removesuffix("0") for name in sort_class_names(profile.class_counts)
    )
    return [
        'geometry = "ordinal" # if the classes are ordered; fill in their positions:',
        f"values = {{ {', '.join(f'{name}…' for name in names)} }}",
    ]


def _comment(text: str) -> str:
    """Format a TOML comment of one line, which can hold a user's names."""
    return f"# {sanitize(' '.join(text.split()))}"


def describe_labels(profile: DataProfile) -> str:
    """List the first classes with their sample counts."""
    names = sort_class_names(profile.class_counts)
    if profile.bins:
        names = tuple(name for name in bin_names(profile.bins.edges) if name in names)
    shown = [f"{sanitize(name)} ({profile.class_counts[name]:,})" for name in names[:_MAX_SHOWN]]
    more = [f"and {len(names) - _MAX_SHOWN} more"] if len(names) > _MAX_SHOWN else []
    return ", ".join([*shown, *more])
