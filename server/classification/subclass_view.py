"""Summarize LELP pseudo-subclasses for the report: frequencies and examples."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import slugify, write_json
from fedkd.federation.run_directory import RunDirectory
from fedkd.methods.base import Targets
from fedkd.methods.subclass.targets import SubclassTargets

NUM_EXAMPLES = 3
MAX_CHARS = 160


def write_subclasses(
    folder: RunDirectory,
    key: str,
    targets: Targets,
    *,
    class_names: Sequence[str],
    clients: Sequence[str],
    texts: Sequence[str],
) -> None:
    """Write report data on LELP pseudo-subclasses, if any, to ``subclasses/<key>.json``.

    Args:
        folder: The run directory.
        key: Name of the method in results.
        targets: The method's distillation targets.
        class_names: Class names, in the order of the probabilities.
        clients: Client names, in the order of the output heads.
        texts: The public transfer texts, or empty if the inputs are not text.
    """
    if not isinstance(targets, SubclassTargets) or targets.layout.num_subclasses < 2:
        return
    joint = targets.subclasses.double().numpy()  # (samples, heads, classes, subclasses)
    probs = targets.probs.double().numpy()
    mass = joint.sum(axis=3, keepdims=True)
    conditionals = np.where(mass > 0, joint / np.where(mass > 0, mass, 1), 1 / joint.shape[3])
    heads = list(clients) if joint.shape[1] == len(clients) else ["all teachers"]
    write_json(
        folder.root / "subclasses" / f"{slugify(key)}.json",
        {
            "method": key,
            "heads": heads,
            "class_names": list(class_names),
            "usage": subclass_distribution(conditionals, probs).round(4).tolist(),
            "examples": [
                choose_examples(conditionals[:, 0, i], probs[:, i], texts) if texts else []
                for i in range(probs.shape[1])
            ],
        },
    )


def subclass_distribution(conditionals: Float64Array, probs: Float64Array) -> Float64Array:
    """Return LELP pseudo-subclass frequencies, shape (num_heads, num_classes, num_subclasses).

    Args:
        conditionals: P(subclass | class), shape (num_samples, *output_shape).
        probs: Class probabilities, shape (num_samples, num_classes).
    """
    total = np.einsum("nhcs,nc->hcs", conditionals, probs)
    return np.asarray(total / np.maximum(probs.sum(axis=0)[:, None], np.finfo(float).tiny))


def choose_examples(
    conditionals: Float64Array, probs: Float64Array, texts: Sequence[str]
) -> list[list[str]]:
    """Return up to three representative texts for each LELP pseudo-subclass of a class.

    Ties are broken by the class probability.

    Args:
        conditionals: P(subclass | class), shape (num_samples, num_subclasses).
        probs: Probability of the class, shape (num_samples,).
        texts: The public transfer texts.
    """
    members = _class_members(probs)
    examples = []
    for values in conditionals[members].T:
        order = np.lexsort((-probs[members], -values))[:NUM_EXAMPLES]
        examples.append([texts[row][:MAX_CHARS] for row in members[order] if values.max() > 0])
    return examples


def _class_members(probs: Float64Array) -> Int64Array:
    """Return the indices of samples with class probability >= 0.5, or else the most probable."""
    return np.flatnonzero(probs >= min(0.5, float(probs.max())))
