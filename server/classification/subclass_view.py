"""What the report shows of a method's subclasses: their shares, a map of rows, and examples."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import slugify, write_json
from fedkd.methods.base import Targets
from fedkd.methods.decoupled import SubclassTargets
from fedkd.run_directory import RunDirectory

NUM_EXAMPLES = 3
MAX_POINTS = 400
MAX_CHARS = 160
MIN_FRACTION = 1e-4  # below it, logarithms would place rows by rounding alone


def write_subclasses(
    folder: RunDirectory,
    key: str,
    targets: Targets,
    *,
    class_names: Sequence[str],
    clients: Sequence[str],
    texts: Sequence[str],
) -> None:
    """Write ``subclasses/<method>.json`` where a method's targets have subclasses.

    Args:
        folder: where the file goes.
        key: the method's key.
        targets: what the student learns from.
        class_names: names of the labels, in their order.
        clients: names of the teachers, in the order of the heads.
        texts: the transfer texts, which every client and the server know; none where rows are no
            text.
    """
    if not isinstance(targets, SubclassTargets) or targets.layout.num_subclasses < 2:
        return
    joint = targets.subclasses.double().numpy()  # (rows, heads, labels, S)
    probs = targets.probs.double().numpy()
    mass = joint.sum(axis=3, keepdims=True)
    inside = np.where(mass > 0, joint / np.where(mass > 0, mass, 1), 1 / joint.shape[3])
    heads = list(clients) if joint.shape[1] == len(clients) else ["all teachers"]
    label = int(probs.sum(axis=0).argmax())
    write_json(
        folder.root / "subclasses" / f"{slugify(key)}.json",
        {
            "method": key,
            "heads": heads,
            "class_names": list(class_names),
            "usage": subclass_distribution(inside, probs).round(4).tolist(),
            "map": {"head": 0, "label": label}
            | project_samples(inside[:, 0, label], probs[:, label]),
            "examples": [
                choose_examples(inside[:, 0, number], probs[:, number], texts) if texts else []
                for number in range(probs.shape[1])
            ],
        },
    )


def subclass_distribution(conditionals: Float64Array, probs: Float64Array) -> Float64Array:
    """Return the share of each subclass (heads, labels, S) among the rows of its label.

    Args:
        conditionals: subclass distribution within each label, (rows, heads, labels, S).
        probs: label distribution, (rows, labels).
    """
    total = np.einsum("nhcs,nc->hcs", conditionals, probs)
    return np.asarray(total / np.maximum(probs.sum(axis=0)[:, None], np.finfo(float).tiny))


def project_samples(conditionals: Float64Array, probs: Float64Array) -> dict[str, Any]:
    """Return one label's rows in the plane where their subclass log-probabilities spread most.

    Args:
        conditionals: subclass distribution within the label, (rows, S).
        probs: probability of the label, (rows,).
    Returns:
        ``points``, (x, y, likeliest subclass) of at most 400 rows that are likely of the label, and
        ``arrows`` (S, 2), the direction in which each subclass pulls.
    """
    scores = np.log(np.maximum(conditionals, MIN_FRACTION))
    scores -= scores.mean(axis=1, keepdims=True)
    mean = np.average(scores, axis=0, weights=probs + np.finfo(float).tiny)
    centred = scores - mean
    _, _, axes = np.linalg.svd((centred * probs[:, None]).T @ centred)
    axes = axes[:2]
    likely = _likely_rows(probs)
    places = np.linspace(0, len(likely) - 1, min(MAX_POINTS, len(likely))).round().astype(int)
    sample = likely[places]
    points = centred[sample] @ axes.T
    arrows = (np.eye(conditionals.shape[1]) - 1 / conditionals.shape[1]) @ axes.T
    best = conditionals[sample].argmax(axis=1)
    return {
        "points": [
            [round(x, 3), round(y, 3), int(s)] for (x, y), s in zip(points, best, strict=True)
        ],
        "arrows": arrows.round(4).tolist(),
    }


def choose_examples(
    conditionals: Float64Array, probs: Float64Array, texts: Sequence[str]
) -> list[list[str]]:
    """Return for each subclass of a label up to three texts that are most clearly of it.

    Arguments are as in :func:`project_samples`; equals are ordered by how likely they are of the label.
    """
    likely = _likely_rows(probs)
    examples = []
    for values in conditionals[likely].T:
        order = np.lexsort((-probs[likely], -values))[:NUM_EXAMPLES]
        examples.append([texts[row][:MAX_CHARS] for row in likely[order] if values.max() > 0])
    return examples


def _likely_rows(probs: Float64Array) -> Int64Array:
    """Return the rows that are more likely of a label than not, or the likeliest where none is."""
    return np.flatnonzero(probs >= min(0.5, float(probs.max())))
