"""Find the samples of a simulation that its parent, or an ancestor of that, has seen.

They would flatter the parent, both in the clients' validation and when the two students are
compared. A deployed client remembers them itself, in :mod:`fedkd.federation.splits`. A simulation
keeps their hashes beside its clients, and hands them on to its own children.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import BoolArray
from fedkd._utils.files import read_arrays, read_json_or_none, write_arrays, write_json
from fedkd.app.engines.apps import import_app_module
from fedkd.app.prepare.parent import SavedParent
from fedkd.data.samples import Samples
from fedkd.data.split.federated_data import ClientDataset, FederatedData
from fedkd.data.types.base import Inputs
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.storage import fingerprint, load_dataset, write_dataset
from fedkd.errors import FedkdError
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.splits import EARLIER_SPLIT_FILE
from fedkd.students.parent.columns import conform

_FILE = "ancestors.json"  # in the directory of the simulated clients, which is private
_KINDS = ("used", "trained")  # for training or validation, and for training


def record_overlap(
    parent: SavedParent, clients: Sequence[ClientDataset], run: RunDirectory
) -> None:
    """Mark the clients' samples that an earlier student has seen, if that can be known."""
    generations = _describe_generations(parent)
    if generations is None:
        return
    write_json(run.clients / _FILE, generations)
    datasets = [*(client.train for client in clients), *(client.test for client in clients)]
    masks = [{kind: np.zeros(len(data), bool) for kind in _KINDS} for data in datasets]
    for generation in generations:
        spec = InputSpec(**generation["inputs"])
        if spec.input_type == "image" and spec.schema != InputSpec.of(datasets[0].inputs).schema:
            return  # Images that were resized differently cannot be recognized.
        known = {kind: set(generation[kind]) for kind in _KINDS}
        copies: Counter[str] = Counter()
        for data, mask in zip(datasets, masks, strict=True):
            for row, names in enumerate(_identify(data.inputs, data.group, spec, copies)):
                for kind in _KINDS:
                    mask[kind][row] |= not known[kind].isdisjoint(names)
    for index, mask in enumerate(masks[: len(clients)]):
        write_arrays(run.client(index) / EARLIER_SPLIT_FILE, mask)
    is_seen = np.concatenate([mask["used"] for mask in masks[len(clients) :]])
    write_arrays(run.parent_overlap, {"test": is_seen})


def keep_test_samples(parent: SavedParent, federation: FederatedData, run: RunDirectory) -> None:
    """Give a run the earlier test samples that its clients lack, which show any forgetting."""
    own = [data for client in federation.clients for data in (client.train, client.test)]
    own += [federation.server.samples] if federation.server else []
    spec = InputSpec.of(own[0].inputs)
    if not run.parent_overlap.is_file() or len(spec.columns) > len(parent.spec.columns):
        return  # They cannot be recognized, or would lack a column.
    keys = {key for data in own for key in data.inputs.content_keys()}
    people = {person for data in own for person in data.group}
    classes = np.array([federation.class_names.index(name) for name in parent.class_names])
    parts = []
    for data in _unseen_test_sets(parent):
        inputs = conform(data.inputs, spec)
        is_new = np.array([key not in keys for key in inputs.content_keys()])
        if data.group:
            is_new &= [person not in people for person in data.group]
        part = replace(data, inputs=inputs, label=classes[data.label])
        parts.append(part.select(np.flatnonzero(is_new)))
    if parts := list(filter(len, parts)):
        inputs = parts[0].inputs.concat([part.inputs for part in parts[1:]])
        columns = {"label": np.concatenate([part.label for part in parts]).tolist()}
        if all(part.group for part in parts):
            columns["group"] = [person for part in parts for person in part.group]
        write_dataset(run.parent_test, inputs, **columns)


def _unseen_test_sets(parent: SavedParent) -> Iterator[Samples]:
    """Yield the test samples of a simulated parent's run on which no ancestor has trained."""
    run = parent.run
    assert run is not None
    has_mask = run.parent_overlap.is_file()
    is_seen = read_arrays(run.parent_overlap)["test"].astype(bool) if has_mask else None
    start = 0
    for index in range(len(run.read_manifest().clients)):
        if not (file := run.client(index) / "test.jsonl").is_file():
            continue
        data = Samples.of(**load_dataset(file))
        rows = np.arange(len(data))
        if is_seen is not None:
            rows = rows[~is_seen[start + rows]]
        start += len(data)
        if len(rows):
            yield data.select(rows)
    if run.parent_test.is_file():
        yield Samples.of(**load_dataset(run.parent_test))


def _describe_generations(parent: SavedParent) -> list[dict[str, Any]] | None:
    """Return the inputs and samples of each earlier student, or None if any are unknown."""
    run = parent.run
    files = sorted(run.clients.glob("*/private.jsonl")) if run else []
    if run is None or not files:
        return None
    earlier = read_json_or_none(run.clients / _FILE) if run.parent_student.is_dir() else []
    if earlier is None:
        return None
    found: dict[str, set[str]] = {kind: set() for kind in _KINDS}
    copies: Counter[str] = Counter()
    for file in (*files, *sorted(run.server.glob("*.jsonl"))):
        data = load_dataset(file)
        is_held_out = np.zeros(len(data["inputs"]), bool)
        if file in files:
            _mark_held_out(file.parent, is_held_out)
        samples = _identify(data["inputs"], data.get("group", ()), parent.spec, copies)
        for names, is_spared in zip(samples, is_held_out, strict=True):
            found["used"].update(names)
            found["trained"].update(() if is_spared else names)
    own = {kind: sorted(names) for kind, names in found.items()}
    return [{"inputs": asdict(parent.spec), **own}, *earlier]


def _mark_held_out(folder: Path, mask: BoolArray) -> None:
    """Mark the samples on which a simulated client has only validated, if it can still be read."""
    with suppress(FedkdError):  # It may need a plugin that this run lacks.
        client = import_app_module("clients.client").load_client(folder)
        if client.schedule.holds_out and client.perturbation is not None:
            mask[client.local_data().split[1]] = True


def _identify(
    inputs: Inputs, groups: Sequence[str], spec: InputSpec, copies: Counter[str]
) -> list[tuple[str, ...]]:
    """Return the hashes of each sample, as a student with this ``spec`` reads it, and its person.

    Different people can have equal rows. So equal samples are numbered, continuing ``copies``.
    """
    names = []
    for row, key in enumerate(conform(inputs, spec).content_keys()):
        copies[key] += 1
        parts = [[key, str(copies[key])], *([[groups[row]]] if groups else [])]
        names.append(tuple(fingerprint(part)[:16] for part in parts))
    return names
