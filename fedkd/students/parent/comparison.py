"""Score a child beside its parent on the run's test set."""

from __future__ import annotations

from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_arrays, write_json
from fedkd.federation.ancestors import read_ancestors
from fedkd.metrics.comparison import compare_models
from fedkd.pipeline.rounds import RoundsResult
from fedkd.results.parent_scores import ALL_SITES
from fedkd.students.parent.student import Parent


def compare_with_parent(
    parent: Parent, test_probs: Float64Array | None, rounds: RoundsResult | None
) -> str:
    """Say how the new student compares, as far as the server can tell, and store the scores.

    Args:
        parent: The earlier student.
        test_probs: The child's predictions for any labeled test set, (num_samples, num_classes).
        rounds: The result of any rounds.
    """
    run = parent.run
    is_deployed = run.deployment.is_file()
    name = read_ancestors(run)[0].job
    sentences = [f"The student continues that of {'job' if is_deployed else 'run'} {name}."]
    if test_probs is not None:
        sentences.append(_compare_on_test_set(parent, test_probs))
    elif (
        rounds
        and rounds.history
        and rounds.history[0].loss is not None
        and rounds.history[rounds.best].loss is not None
    ):
        sentences.append(
            "On held-out samples, the rounds took the blend loss from "
            f"{rounds.history[0].loss:.3f} (a distilled copy of it) to "
            f"{rounds.history[rounds.best].loss:.3f}."
        )
    elif not run.folds.is_dir():  # Otherwise the folds compare them.
        sentences.append("The server has no test set or validation to compare them on.")
    if is_deployed:
        sentences.append("`fedkd deploy fetch` compares them at a site.")
    return " ".join(sentences)


def _compare_on_test_set(parent: Parent, after: Float64Array) -> str:
    run = parent.run
    truth = read_arrays(run.test_labels)
    labels = truth["test"].astype(np.int64)
    before = np.zeros_like(after)
    before[:, parent.classes] = parent.predict(run.public_inputs("test"))
    is_old = np.isin(labels, parent.classes)

    is_known = run.deployment.is_file()  # No job trains on the server's test set.
    unseen = np.ones(len(labels), bool)
    if run.parent_overlap.is_file():
        is_known = True
        unseen = ~read_arrays(run.parent_overlap)["test"].astype(bool)
    if not unseen.any():
        return "An earlier student has trained on every test sample, so they cannot be compared."

    hits = np.stack([before, after]).argmax(axis=2) == labels
    names = list(run.read_manifest().clients)
    sites = [truth["client"] == index for index in range(len(names))]
    records: list[dict[str, Any]] = []
    for site, at_site in zip([ALL_SITES, *names], [unseen, *sites], strict=True):
        for classes, in_classes in (("old", is_old), ("new", ~is_old)):
            if count := int((rows := unseen & at_site & in_classes).sum()):
                scores = dict(zip(("parent", "child"), hits[:, rows].mean(axis=1), strict=True))
                records.append({"site": site, "classes": classes, "num_samples": count, **scores})
    write_json(run.parent_scores, {"is_unseen": is_known, "scores": records})

    groups = truth["groups"][unseen].tolist() if "groups" in truth else ()
    text = compare_models(
        before[unseen], after[unseen], labels[unseen], groups, parent.classes, is_unseen=is_known
    )
    if num_seen := int((~unseen).sum()):
        return (
            f"{text} That leaves out {num_seen:,} test samples that an earlier student trained on, "
            "and which the run's other scores include."
        )
    return text
