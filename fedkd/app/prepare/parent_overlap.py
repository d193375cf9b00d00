"""Find the samples of a simulation that its parent, or an ancestor of that, has seen.

They would flatter both students, in the clients' validation and in every score on the test set. A
deployed client remembers them itself, in :mod:`fedkd.federation.splits`. A simulation keeps their
hashes beside its clients, and hands them on to its own children.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import BoolArray, Int64Array
from fedkd._utils.files import read_arrays, read_json_or_none, write_arrays, write_json
from fedkd.app.prepare.parent import SavedParent
from fedkd.data.samples import Samples, concat_datasets
from fedkd.data.split.federated_data import ClientDataset, FederatedData
from fedkd.data.split.holdout import NEW, SEEN, TESTED
from fedkd.data.types.base import Inputs
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.storage import fingerprint
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.data.types.text import TextPairs, Texts
from fedkd.errors import FedkdError
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.splits import EARLIER_SPLIT_FILE
from fedkd.results.seed_warnings import UPPER_BOUND, warning_code
from fedkd.students.parent.columns import conform

_FILE = "ancestors.json"  # in the directory of the simulated clients, which is private
_KINDS = ("used", "trained", "tested")  # "used" is for training or validation.


@dataclass(frozen=True)
class Lineage:
    """Recognizes the samples of a parent and its ancestors. It is the ``History`` of a split.

    Attributes:
        parent: The latest of the earlier students.
        finds_validation: Whether to tell the samples that it only validated on from "trained" ones.
            That takes loading its clients.
    """

    parent: SavedParent
    finds_validation: bool = False

    @cached_property
    def generations(self) -> list[dict[str, Any]] | None:
        """The inputs and samples of each earlier student, or None if any are unknown."""
        return _describe_generations(self.parent, finds_validation=self.finds_validation)

    def __call__(self, datasets: Sequence[Samples]) -> list[Int64Array] | None:
        """Return NEW, TESTED or SEEN for each sample, or None if that cannot be known."""
        if (masks := self.recognize(datasets)) is None:
            return None
        return [np.select([m["used"], m["tested"]], [SEEN, TESTED], NEW) for m in masks]

    def recognize(self, datasets: Sequence[Samples]) -> list[dict[str, BoolArray]] | None:
        """Return each dataset's masks by kind of use, or None if that cannot be known.

        Raises:
            ScenarioError: If the parent cannot read the samples.
        """
        if self.generations is None:
            return None
        own = InputSpec.of(datasets[0].inputs)
        self.parent.check_inputs(own)
        masks = [{kind: np.zeros(len(data), bool) for kind in _KINDS} for data in datasets]
        for generation in (*self.generations, *self._without_emptied_columns(datasets)):
            spec = InputSpec(**generation["inputs"])
            if spec.input_type == "image" and spec.schema != own.schema:
                return None  # Images that were resized differently cannot be recognized.
            known = {kind: set(generation.get(kind, ())) for kind in _KINDS}
            copies: Counter[str] = Counter()
            for data, mask in zip(datasets, masks, strict=True):
                for row, names in enumerate(_identify(data.inputs, data.group, spec, copies)):
                    for kind in _KINDS:
                        mask[kind][row] |= not known[kind].isdisjoint(names)
        return masks

    def _without_emptied_columns(self, datasets: Sequence[Samples]) -> Iterator[dict[str, Any]]:
        """Describe the parent's rows again, without the columns that a site no longer records."""
        spec = self.parent.spec
        emptied = {_empty_columns(data.inputs, spec) for data in datasets} - {
            (),
            tuple(spec.columns),
        }
        if not emptied:
            return
        run = self.parent.origin
        assert run is not None, "its generations are known"
        earlier = [Samples.read(file).inputs for file in run.clients.glob("*/private.jsonl")]
        for names in sorted(emptied - {_empty_columns(rows, spec) for rows in earlier}):
            schema = to_data_schema(spec.schema)
            kept = schema.select(name for name in schema.names if name not in names)
            narrow = InputSpec.of(
                conform(earlier[0][:1], replace(spec, schema={"data_schema": kept.to_dict()}))
            )
            yield _describe_generation(self.parent, narrow, finds_validation=self.finds_validation)

    def count_unseen(self, clients: Sequence[ClientDataset]) -> int | None:
        """Return how many of the clients' samples no earlier student has seen, if that is known."""
        pasts = self(_datasets(clients))
        return None if pasts is None else sum(int(np.sum(past != SEEN)) for past in pasts)

    def texts_beyond(self, datasets: Sequence[Samples]) -> list[Samples]:
        """Return the texts that the parent has trained on and that these datasets lack."""
        run = self.parent.origin
        if run is None or not isinstance(datasets[0].inputs, Texts | TextPairs):
            return []
        own = {key for data in datasets for key in data.inputs.duplicate_keys()}
        parts = []
        for file in sorted(run.clients.glob("*/private.jsonl")):
            data = Samples.read(file)
            rows = [i for i, key in enumerate(data.inputs.duplicate_keys()) if key not in own]
            parts += [data.select(rows)] if rows else []
        return parts


def _empty_columns(rows: Inputs, spec: InputSpec) -> tuple[str, ...]:
    """Return those of a student's columns in which all of these rows lack a value."""
    arrays = rows.arrays() if isinstance(rows, TableRows) else {}
    is_missing = {n: a == "" if a.dtype == object else np.isnan(a) for n, a in arrays.items()}
    return tuple(name for name in spec.columns if name in arrays and is_missing[name].all())


def _datasets(clients: Sequence[ClientDataset]) -> list[Samples]:
    return [*(client.train for client in clients), *(client.test for client in clients)]


def record_overlap(
    parent: SavedParent, clients: Sequence[ClientDataset], run: RunDirectory
) -> None:
    """Mark the clients' samples that an earlier student has seen, if that can be known."""
    lineage = Lineage(parent, finds_validation=True)
    if lineage.generations is None:
        return
    write_json(run.clients / _FILE, lineage.generations)
    if (masks := lineage.recognize(_datasets(clients))) is None:
        return
    for index, mask in enumerate(masks[: len(clients)]):
        earlier = {kind: mask[kind] for kind in ("used", "trained")}
        write_arrays(run.client(index) / EARLIER_SPLIT_FILE, earlier)
    is_seen = np.concatenate([mask["used"] for mask in masks[len(clients) :]])
    write_arrays(run.parent_overlap, {"test": is_seen})


def keep_test_samples(parent: SavedParent, federation: FederatedData, run: RunDirectory) -> None:
    """Give a run the earlier test samples that its clients lack, which show any forgetting."""
    own = [data for client in federation.clients for data in (client.train, client.test)]
    own += [federation.server.samples] if federation.server else []
    spec = InputSpec.of(own[0].inputs)
    if not run.parent_overlap.is_file() or len(spec.columns) > len(parent.spec.columns):
        return  # They cannot be recognized, or would lack a column.
    if parent.has_upper_bounds and UPPER_BOUND not in map(warning_code, federation.warnings):
        return  # They would be the only samples that are not fair.
    keys = {key for data in own for key in data.inputs.content_keys()}
    people = {person for data in own for person in data.group}
    classes = np.array([federation.class_names.index(name) for name in parent.class_names])
    parts = []
    for data in _unseen_test_sets(parent):
        inputs = conform(data.inputs, spec)
        is_new = np.array([key not in keys for key in inputs.content_keys()])
        if data.group:
            is_new &= [person not in people for person in data.group]
        part = Samples(inputs, {**data.columns, "label": classes[data.label]})
        parts.append(part.select(np.flatnonzero(is_new)))
    if parts := list(filter(len, parts)):
        joined = concat_datasets(parts)
        has_groups = all(part.group for part in parts)
        (joined if has_groups else joined.with_columns(group=())).write(run.parent_test)


def _unseen_test_sets(parent: SavedParent) -> Iterator[Samples]:
    """Yield the test samples of a simulated parent's run on which no ancestor has trained."""
    run = parent.origin
    assert run is not None
    has_mask = run.parent_overlap.is_file()
    is_seen = read_arrays(run.parent_overlap)["test"].astype(bool) if has_mask else None
    start = 0
    for index in range(len(run.read_manifest().clients)):
        if not (file := run.client(index) / "test.jsonl").is_file():
            continue
        data = Samples.read(file)
        rows = np.arange(len(data))
        if is_seen is not None:
            rows = rows[~is_seen[start + rows]]
        start += len(data)
        if len(rows):
            yield data.select(rows)
    if run.parent_test.is_file():
        yield Samples.read(run.parent_test)


def _describe_generations(
    parent: SavedParent, *, finds_validation: bool
) -> list[dict[str, Any]] | None:
    """Return the inputs and samples of each earlier student, or None if any are unknown."""
    run = parent.origin
    if run is None or not any(run.clients.glob("*/private.jsonl")):
        return None
    earlier = read_json_or_none(run.clients / _FILE) if run.parent_student.is_dir() else []
    if earlier is None:
        return None
    spec = replace(parent.spec, literal=False)  # Texts in HTML must match the child's.
    return [_describe_generation(parent, spec, finds_validation=finds_validation), *earlier]


def _describe_generation(
    parent: SavedParent, spec: InputSpec, *, finds_validation: bool
) -> dict[str, Any]:
    """Return the hashes of a parent's own samples by their kind of use, as ``spec`` reads them."""
    run = parent.origin
    assert run is not None
    files = sorted(run.clients.glob("*/private.jsonl"))
    found: dict[str, set[str]] = {kind: set() for kind in _KINDS}
    copies: Counter[str] = Counter()
    for file in (*files, *sorted(run.server.glob("*.jsonl"))):
        data = Samples.read(file)
        is_held_out = np.zeros(len(data), bool)
        if finds_validation and file in files:
            _mark_held_out(file.parent, is_held_out)
        samples = _identify(data.inputs, data.group, spec, copies)
        for names, is_spared in zip(samples, is_held_out, strict=True):
            found["used"].update(names)
            found["trained"].update(() if is_spared else names)
    for test in _unseen_test_sets(parent):
        samples = _identify(test.inputs, test.group, spec, copies)
        found["tested"].update(name for names in samples for name in names)
    return {"inputs": asdict(spec), **{kind: sorted(names) for kind, names in found.items()}}


def _mark_held_out(folder: Path, mask: BoolArray) -> None:
    """Mark the samples on which a simulated client has only validated, if it can still be read."""
    from fedkd.app.engines.apps import import_app_module  # noqa: PLC0415  # imports Flower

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
    inputs = conform(inputs, spec)
    # A text stays the same in other capitals or spacing.
    for row, keys in enumerate(zip(inputs.content_keys(), inputs.duplicate_keys(), strict=True)):
        copies.update(set(keys))
        parts = [[key, str(copies[key])] for key in dict.fromkeys(keys)]
        parts += [[groups[row]]] if groups else []
        names.append(tuple(fingerprint(part)[:16] for part in parts))
    return names
