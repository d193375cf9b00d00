"""What reports read of a configuration's folder: figures of every seed, predictions, labels."""

from __future__ import annotations

import zipfile
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from fedkd.arrays import Float64Array, Int64Array
from fedkd.errors import DataError, expected
from fedkd.files import read_json_lines, read_json_or_none
from fedkd.metrics.checks import check_predictions
from fedkd.privacy.guarantee import Guarantee, promised_by_party, weakest_guarantee
from fedkd.run_folder import RunFolder, finished_seeds


@dataclass(frozen=True)
class SeedResult:
    """A finished seed: its folder and its ``result.json``; what that file lacks is empty.

    ``methods`` and ``references`` hold every row's figures by measure, and under "parties" the same
    on each party's own test rows; ``parties`` what is known of each party; ``traffic`` the bytes
    that each party (sent, received); ``seconds`` the time of each stage, ``epoch_seconds`` that
    of the parts of an epoch by method; ``by_label`` precision, recall, F1 and support of every row,
    label by label; ``rounds`` the figures of each of several; ``at_parties`` which student parties
    have measured, and who told no figures.
    """

    folder: RunFolder
    seed: int
    scenario: str
    labels: tuple[str, ...]
    methods: Mapping[str, Mapping[str, Any]]
    references: Mapping[str, Mapping[str, Any]]
    parties: Mapping[str, Mapping[str, Any]]
    traffic: Mapping[str, tuple[int, int]]
    seconds: Mapping[str, float]
    epoch_seconds: Mapping[str, Mapping[str, float]]
    transfer_rows: int | None
    fingerprints: Mapping[str, str]
    warnings: tuple[str, ...]
    by_label: Mapping[str, Mapping[str, Mapping[str, float]]]
    rounds: Sequence[Mapping[str, Any]] = ()
    at_parties: Mapping[str, Any] = field(default_factory=dict)

    @cached_property
    def audit(self) -> Mapping[str, Any]:
        """What ``fedkd audit`` found of this seed; empty where it was not audited."""
        audit = read_json_or_none(self.folder.root / "audit.json")
        return audit if isinstance(audit, dict) else {}


@dataclass(frozen=True)
class LabelGeometry:
    """The label set of a run: ``cost`` (labels, labels), ``coordinates`` (labels, d) or None."""

    names: tuple[str, ...]
    geometry: str
    cost: Float64Array
    coordinates: Float64Array | None


@dataclass(frozen=True)
class Predictions:
    """One row's predictions pooled over seeds: ``probs`` (n, labels), ``truth`` (n,)."""

    probs: Float64Array
    truth: Int64Array


def load_results(run: Path) -> tuple[SeedResult, ...]:
    """Read the result of every finished seed in a configuration's folder, in order of seeds.

    Raises:
        DataError: no seed has finished, or a result cannot be read.
    """
    return tuple(_read_result(folder) for folder in finished_seeds(run))


def load_labels(results: Iterable[SeedResult]) -> LabelGeometry | None:
    """Read the ``labels.json`` of the first seed that has a usable one."""
    return next(filter(None, (_read_labels(result.folder) for result in results)), None)


def load_predictions(results: Iterable[SeedResult], key: str) -> Predictions | None:
    """Pool the test predictions of one method or reference over the seeds that have usable ones.

    Args:
        results: the seeds.
        key: the row's name in ``result.json``.

    Returns:
        Probabilities put back on the simplex after their storage as float16, or None where no seed
        has them.
    """
    probs, truth = [], []
    for result in results:
        try:
            with np.load(result.folder.predictions) as file:
                stored = np.asarray(file[f"probs/{key}"], np.float64)
                labels = np.asarray(file["truth"]).astype(np.int64)
            check_predictions(stored, labels)
        except (OSError, KeyError, ValueError, zipfile.BadZipFile, DataError):
            continue
        probs.append(stored / stored.sum(axis=1, keepdims=True))
        truth.append(labels)
    if not probs or len({p.shape[1] for p in probs}) > 1:
        return None
    return Predictions(np.concatenate(probs), np.concatenate(truth))


def mean_traffic(results: Iterable[SeedResult]) -> dict[str, tuple[float, float]]:
    """Return the bytes that each party (sent, received), mean over the seeds that counted them."""
    counts: dict[str, list[tuple[int, int]]] = {}
    for result in results:
        for party, counted_bytes in result.traffic.items():
            counts.setdefault(party, []).append(counted_bytes)
    return {
        party: (fmean(sent for sent, _ in pairs), fmean(received for _, received in pairs))
        for party, pairs in counts.items()
    }


def mean_bytes_sent(results: Iterable[SeedResult]) -> float:
    """Return the total bytes sent by all clients in one seed, averaged over seeds."""
    totals = [sum(sent for sent, _ in r.traffic.values()) for r in results if r.traffic]
    return fmean(totals) if totals else 0.0


def seed_guarantee(folder: RunFolder) -> Guarantee:
    """Return what all that left the parties of a seed promises to each of them."""
    entries = read_json_lines(folder.root / "ledger.jsonl")
    return weakest_guarantee(promised_by_party(entries).values())


def _read_result(folder: RunFolder) -> SeedResult:
    values = read_json_or_none(folder.result)
    if not isinstance(values, dict) or not {"seed", "methods"} <= set(values):
        relation = "be the JSON of a finished seed"
        raise DataError(expected("result", str(folder.result), relation, "that seed again"))

    def table(name: str) -> dict[str, Any]:
        return values.get(name) or {}

    rounds = values.get("rounds")  # of topic models it may be their number
    hashes = table("hashes")
    students = {f"student {name}": str(h) for name, h in hashes.pop("student", {}).items()}
    return SeedResult(
        folder=folder,
        seed=int(values["seed"]),
        scenario=str(values.get("scenario", "")),
        labels=tuple(values.get("labels") or ()),
        methods=values["methods"],
        references=table("references"),
        parties=table("parties"),
        traffic={
            party: (directions.get("up", 0), directions.get("down", 0))
            for party, directions in table("bytes").items()
        },
        seconds=table("seconds"),
        epoch_seconds=table("epoch_seconds"),
        transfer_rows=values.get("transfer_rows"),
        fingerprints={name: str(value) for name, value in hashes.items()} | students,
        warnings=tuple(map(str, values.get("warnings") or ())),
        by_label=table("by_label"),
        rounds=tuple(rounds) if isinstance(rounds, list) else (),
        at_parties=table("student_at_parties"),
    )


def _read_labels(folder: RunFolder) -> LabelGeometry | None:
    values = read_json_or_none(folder.root / "labels.json")
    try:
        names = tuple(str(name) for name in values["names"])
        cost = np.asarray(values["cost"], np.float64)
        points = values.get("coordinates")
        coordinates = None if points is None else np.asarray(points, np.float64)
    except (AttributeError, KeyError, TypeError, ValueError):
        return None
    if cost.shape != (len(names), len(names)):
        return None
    if coordinates is not None and (coordinates.ndim != 2 or len(coordinates) != len(names)):
        return None
    return LabelGeometry(names, str(values.get("geometry", "")), cost, coordinates)
