"""The accuracy of a run's student beside that of the earlier one that it has updated."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from fedkd._utils.files import read_json_or_none, write_json
from fedkd.federation.run_directory import RunDirectory

ALL_SITES = "all sites"
EARLIER_SITES = "earlier sites"  # their test samples, as far as the run's own sites lack them


@dataclass(frozen=True)
class ParentScore:
    """Both students' accuracy on some test samples, averaged over the seeds.

    Attributes:
        site: The client that has the samples, ``ALL_SITES`` or ``EARLIER_SITES``.
        classes: "old" for samples of the parent's classes, or "new" for the others.
        num_samples: The mean number of samples.
        parent: The earlier student's accuracy.
        child: The new student's accuracy.
        unseen: Whether it is known that no earlier student has trained on these samples.
    """

    site: str
    classes: str
    num_samples: int
    parent: float
    child: float
    unseen: bool


def read_parent_scores(seeds: Sequence[RunDirectory]) -> list[ParentScore]:
    """Return the scores of all sites and then of each, or none without a parent or a test set."""
    files = list(filter(None, (read_json_or_none(seed.parent_scores) for seed in seeds)))
    return [
        ParentScore(
            site,
            classes,
            num_samples=round(fmean(record["num_samples"] for record in records)),
            parent=fmean(record["parent"] for record in records),
            child=fmean(record["child"] for record in records),
            unseen=all(file["is_unseen"] for file in files),
        )
        for (site, classes), records in _group(files).items()
    ]


def join_parent_scores(folds: Sequence[RunDirectory], seed: RunDirectory) -> None:
    """Give a cross-validated seed any scores of its folds, as if their test sets were one."""
    files = list(filter(None, (read_json_or_none(fold.parent_scores) for fold in folds)))
    scores = []
    for (site, _), records in _group(files).items():
        sizes = [record["num_samples"] for record in records]
        means = {key: fmean([r[key] for r in records], sizes) for key in ("parent", "child")}
        size = max(sizes) if site == EARLIER_SITES else sum(sizes)  # Each fold has all of those.
        scores.append(records[0] | means | {"num_samples": size})
    if scores:
        is_unseen = all(file["is_unseen"] for file in files)
        write_json(seed.parent_scores, {"is_unseen": is_unseen, "scores": scores})


def _group(files: Sequence[Any]) -> dict[tuple[str, str], list[dict[str, Any]]]:
    """Return the records of several runs by their site and classes."""
    groups: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for record in (record for file in files for record in file["scores"]):
        groups.setdefault((record["site"], record["classes"]), []).append(record)
    return groups
