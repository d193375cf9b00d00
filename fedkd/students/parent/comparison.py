"""Score a child beside its parent, on the run's test set and on those of earlier runs."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import BoolArray, Float64Array, Int64Array
from fedkd._utils.files import read_arrays, write_json
from fedkd.data.samples import Samples
from fedkd.data.types.base import Inputs
from fedkd.federation.ancestors import read_ancestors
from fedkd.metrics.comparison import compare_models
from fedkd.models.determinism import single_thread
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.training.trainer import predict_proba
from fedkd.pipeline.rounds import RoundsResult
from fedkd.results.parent_scores import ALL_SITES, EARLIER_SITES
from fedkd.results.seed_warnings import find_upper_bound
from fedkd.students.parent.student import Parent

# A class is named as forgotten if it loses this much recall, and at least this many samples.
MIN_LOSS = 0.1
MIN_LOST_SAMPLES = 5
Records = list[dict[str, Any]]


@dataclass(frozen=True)
class _BothStudents:
    """Both students' probabilities, shape (num_samples, num_classes), and the true classes."""

    parent: Parent
    before: Float64Array
    after: Float64Array
    labels: Int64Array

    @classmethod
    def of(
        cls, parent: Parent, inputs: Inputs, after: Float64Array, labels: Int64Array
    ) -> _BothStudents:
        before = np.zeros_like(after)
        before[:, parent.classes] = parent.predict(inputs)
        return cls(parent, before, after, labels)

    @cached_property
    def hits(self) -> BoolArray:
        """Whether the parent and the child are right, shape (2, num_samples)."""
        return np.asarray(np.stack([self.before, self.after]).argmax(axis=2) == self.labels)

    def score(self, site: str, at_site: BoolArray) -> Iterator[dict[str, Any]]:
        """Yield both accuracies on some samples, for the old and the new classes."""
        is_old = np.isin(self.labels, self.parent.classes)
        for classes, in_classes in (("old", is_old), ("new", ~is_old)):
            if count := int((rows := at_site & in_classes).sum()):
                scores = zip(("parent", "child"), self.hits[:, rows].mean(axis=1), strict=True)
                yield {"site": site, "classes": classes, "num_samples": count, **dict(scores)}

    def describe(self, rows: BoolArray, groups: Any, *, is_unseen: bool = True) -> str:
        """Compare both on some samples in words, and name the class that has lost the most."""
        labels = self.labels[rows]
        probs = self.before[rows], self.after[rows]
        text: str = compare_models(*probs, labels, groups, self.parent.classes, is_unseen=is_unseen)
        sizes = np.bincount(labels).clip(1)
        before, after = (np.bincount(labels, hits) for hits in self.hits[:, rows])
        losses = (before - after) / sizes * (before - after >= MIN_LOST_SAMPLES)
        if losses[worst := losses.argmax()] < MIN_LOSS:
            return text
        return (
            f"{text} The class {self.parent.class_names[worst]!r} fell from "
            f"{before[worst] / sizes[worst]:.2f} to {after[worst] / sizes[worst]:.2f}, which more "
            "of its rows in the update would limit."
        )


def compare_with_parent(
    parent: Parent, student: Path, test_probs: Float64Array | None, rounds: RoundsResult | None
) -> str:
    """Say how the new student compares, as far as the server can tell, and store the scores.

    Args:
        parent: The earlier student.
        student: The directory of the child.
        test_probs: The child's predictions for any labeled test set, (num_samples, num_classes).
        rounds: The result of any rounds.
    """
    run = parent.run
    is_deployed = run.deployment.is_file()
    is_known = not find_upper_bound(run.read_manifest().warning_codes)
    name = read_ancestors(run)[0].job
    sentences = [f"The student continues that of {'job' if is_deployed else 'run'} {name}."]
    records: Records = []
    if test_probs is not None:
        sentences.append(_compare_on_test_set(parent, test_probs, records, is_known=is_known))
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
    elif not (run.folds.is_dir() or run.parent_test.is_file()):
        sentences.append("The server has no test set or validation to compare them on.")
    if run.parent_test.is_file():
        sentences.append(_compare_at_earlier_sites(parent, student, records, is_known=is_known))
    elif test_probs is not None and not is_deployed and _lacks_old_classes(parent):
        sentences.append("The test set lacks some of the old classes, so they are not checked.")
    if records:
        write_json(run.parent_scores, {"is_unseen": is_known, "scores": records})
    if is_deployed:
        sentences.append("`fedkd deploy fetch` compares them at a site.")
    return " ".join(sentences)


def _lacks_old_classes(parent: Parent) -> bool:
    return not np.isin(parent.classes, read_arrays(parent.run.test_labels)["test"]).all()


def _compare_on_test_set(
    parent: Parent, after: Float64Array, records: Records, *, is_known: bool
) -> str:
    """Describe the run's own test set, and add each site's scores to ``records``."""
    run = parent.run
    truth = read_arrays(run.test_labels)
    both = _BothStudents.of(
        parent, run.public_inputs("test"), after, truth["test"].astype(np.int64)
    )
    rows = np.ones(len(after), bool)
    records += both.score(ALL_SITES, rows)
    for index, name in enumerate(run.read_manifest().clients):
        records += both.score(name, truth["client"] == index)
    groups = truth["groups"].tolist() if "groups" in truth else ()
    return both.describe(rows, groups, is_unseen=is_known)


@single_thread()
def _compare_at_earlier_sites(
    parent: Parent, student: Path, records: Records, *, is_known: bool
) -> str:
    """Describe the test samples of earlier runs, and add their scores to ``records``."""
    data = Samples.read(parent.run.parent_test)
    after = predict_proba(load_classifier(student, parent.run.cache.root), data.inputs)
    both = _BothStudents.of(parent, data.inputs, after, data.label)
    rows = np.ones(len(data), bool)
    records += both.score(EARLIER_SITES, rows)
    return f"At the earlier sites: {both.describe(rows, data.group, is_unseen=is_known)}"
