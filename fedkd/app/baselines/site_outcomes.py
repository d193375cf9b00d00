"""Score what each site's own model, the student and the personalized model have predicted."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray
from fedkd.data.bins import Bins
from fedkd.data.samples import encode_groups
from fedkd.metrics.site_scores import (
    OWN,
    PERSONALIZED,
    RESTRICTED,
    STUDENT,
    UNSCORED_TEACHER,
    compare_hits,
    compare_on_site,
    restrict,
)

Outcomes = dict[str, AnyArray]  # a site's predictions by model, and the truth, on one test set
# The outcomes that say whether each model is right on the test samples of all sites.
POOLED_HITS = {OWN: "pooled_own", STUDENT: "pooled_student", PERSONALIZED: "pooled_hits"}


def score_sites(
    outcomes: Mapping[str, Sequence[Outcomes]],
    positive: int,
    bins: Bins | None,
    unfair: Mapping[str, str],
) -> dict[str, Any]:
    """Compare the models at each site, in the form of ``SeedResult.sites``.

    Args:
        outcomes: Each site's ``PersonalizationInputs.outcomes`` on each of its disjoint test sets.
        positive: Index of the event among two classes.
        bins: The student's bins, if the target is continuous.
        unfair: The sites whose own model is no measure of their gain, with the reason.

    Returns:
        The scores on each site's test data as "clients". If any site lacks classes, also each one's
        accuracies on "all_classes" and "new_classes". Those are on the test data of all sites
        in a simulation, and otherwise on its own.
    """
    unscored = [name for name, folds in outcomes.items() if np.any(folds[0].get("is_unscored"))]
    unfair = {**dict.fromkeys(unscored, UNSCORED_TEACHER), **unfair}
    clients = {name: _score_site(folds, positive, bins) for name, folds in outcomes.items()}
    tables = {"clients": clients}
    if any(_lacks_classes(folds, bins) for folds in outcomes.values()):
        for key, is_new in (("all_classes", False), ("new_classes", True)):
            tables[key] = {n: _score_classes(f, only_new=is_new) for n, f in outcomes.items()}
    for table in tables.values():
        for name in unfair.keys() & table.keys():
            table[name] |= {"limitation": unfair[name], "paired_errors": {}, "clear_losses": {}}
    comparison: dict[str, Any] = {"positive": positive, **tables}
    small = sorted(n for n, site in clients.items() if site["limitation"] and n not in unfair)
    if len(small) > 1:  # Test sets that are too small for an interval may suffice together.
        folds = [fold for name in small for fold in outcomes[name]]
        comparison["small_sites"] = _score_site(folds, positive, bins) | {"names": small}
    return comparison


def _lacks_classes(folds: Sequence[Outcomes], bins: Bins | None) -> bool:
    """Whether a site has no label of some class. Risks and quantities have no new classes."""
    masks = [fold["classes"] for fold in folds if "classes" in fold]
    return not bins and any(len(mask) > 2 and not mask.all() for mask in masks)


def _score_site(folds: Sequence[Outcomes], positive: int, bins: Bins | None) -> dict[str, Any]:
    """Pool a site's disjoint test sets, and compare the models on them."""
    folds = [fold for fold in folds if len(fold["label"])] or folds
    pooled = _concatenate(folds)
    models = {name: pooled[name] for name in (STUDENT, PERSONALIZED, OWN) if name in pooled}
    if _lacks_classes(folds, bins):
        models[RESTRICTED] = np.concatenate([restrict(f[STUDENT], f["classes"]) for f in folds])
    comparison = compare_on_site(
        models,
        pooled["label"],
        positive=positive,
        groups=_name_groups(folds, "group"),
        bin_values=bins.values if bins else (),
        target=pooled.get("target"),
    )
    weights = pooled["weight"]
    return asdict(comparison) | {
        "weight": float(weights.mean()) if len(weights) else None,
        "own_models": [str(name) for name in pooled.get("own_model", ())],
    }


def _score_classes(folds: Sequence[Outcomes], *, only_new: bool) -> dict[str, Any]:
    """Compare a site's models on the samples of all classes, or of those that it lacks."""
    folds = [fold if "pooled_label" in fold else _pool_own_samples(fold) for fold in folds]
    pooled = _concatenate(folds)
    is_fine = ~folds[0].get("is_coarse", np.zeros_like(folds[0]["classes"]))
    # A coarse label cannot show whether a model finds the right class.
    rows = np.concatenate(
        [(is_fine & ~(f["classes"] & only_new))[f["pooled_label"]] for f in folds]
    )
    hits = {model: pooled[key][rows] for model, key in POOLED_HITS.items() if key in pooled}
    comparison = compare_hits(hits, encode_groups(_name_groups(folds, "pooled_group"))[rows])
    is_own = np.any([fold["classes"] for fold in folds], axis=0)
    return asdict(comparison) | {"num_classes": int(np.sum(is_fine & ~(is_own & only_new)))}


def _pool_own_samples(fold: Outcomes) -> Outcomes:
    """Let a site's own test samples stand for those of all sites, which only a simulation has."""
    label = fold["label"]
    groups = fold["group"] if len(fold["group"]) else np.arange(len(label))
    hits = {key: fold[m].argmax(axis=1) == label for m, key in POOLED_HITS.items() if m in fold}
    return fold | hits | {"pooled_label": label, "pooled_group": groups}


def _concatenate(folds: Sequence[Outcomes]) -> Outcomes:
    names = [name for name in folds[0] if all(name in fold for fold in folds)]
    return {name: np.concatenate([fold[name] for fold in folds]) for name in names}


def _name_groups(folds: Sequence[Outcomes], key: str) -> list[str]:
    """Each fold has numbered its own people."""
    return [f"{index}/{group}" for index, fold in enumerate(folds) for group in fold[key]]
