"""Resolve and check the label sets of a scenario's clients."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from fedkd.app.tasks.classification.label_spaces import build_label_spaces
from fedkd.data.config import LabelsConfig
from fedkd.data.federation import Federation, PublicSets
from fedkd.data.label_sets import LabelSet
from fedkd.errors import DataError, Notice
from fedkd.federation.run_directory import Manifest


def resolve_label_sets(
    labels: LabelsConfig, data: Federation | PublicSets | Manifest, clients: Sequence[str]
) -> dict[str, LabelSet]:
    """Return the label set of each client that has its own. Later tables win."""
    resolved: dict[str, LabelSet] = {}
    for number, table in enumerate(labels.override):
        space = build_label_spaces(labels, (), data)[labels.geometry]
        label_set = table.resolve(space, f"labels.override.{number}")
        resolved |= {c: label_set for index, c in enumerate(clients) if table.applies_to(index, c)}
    return resolved


def drop_unknown_classes(federation: Federation, label_sets: Mapping[str, LabelSet]) -> Federation:
    """Remove the training samples that simulated clients have no class for, and report it.

    Raises:
        DataError: If that leaves a client without samples.
    """
    clients = list(federation.clients)
    notes = []
    names = federation.class_names
    for index, client in enumerate(clients):
        if client.name in label_sets and len(client.train):
            known = np.flatnonzero(np.take(label_sets[client.name].groups, client.train.label) >= 0)
            if not len(known):
                message = "$value has no sample of the student classes that $key gives it."
                raise DataError(message, key="labels.override", value=client.name)
            clients[index] = replace(client, train=client.train.select(known))
            count = len(client.train) - len(known)
            if count:
                text = f"Dropped {count} samples of {client.name} that are outside its label set."
                notes.append(Notice(text, code="outside_label_set", shareable=True, count=count))
    if label_sets and federation.clients[0].train:
        text = "Centralized and weight-averaging baselines use the original, fine-grained labels."
        notes.append(Notice(text, code="baselines_use_fine_labels", shareable=True))
    if len(label_sets) == len(clients):
        codes = list(zip(*(label_set.groups for label_set in label_sets.values()), strict=True))
        lost = [names[i] for i, c in enumerate(codes) if codes.count(c) > 1 or max(c) < 0]
        if lost:
            text = f"No client's label set distinguishes the classes {', '.join(lost)}."
            notes.append(
                Notice(text, code="indistinguishable_classes", shareable=True, classes=lost)
            )
    return replace(federation, clients=tuple(clients), warnings=(*federation.warnings, *notes))
