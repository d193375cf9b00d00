"""Score a site whose labels are coarser than the student's classes, on summed probabilities."""

from collections.abc import Iterator

import numpy as np

from fedkd._utils.arrays import AnyArray, BoolArray

TINY = 1e-12


def coarse_labels(labels: AnyArray, nesting: AnyArray | None) -> Iterator[tuple[int, BoolArray]]:
    """Yield each class that includes others at a site, and those, unless its labels have them.

    Args:
        labels: The site's labels, shape (num_samples,).
        nesting: Its row of a :mod:`~fedkd.aggregation.nesting`, if any.
    """
    if nesting is None:
        return
    classes = np.arange(len(nesting))
    for head in np.flatnonzero(nesting == classes).tolist():
        members = (nesting == head) & (classes != head)
        if members.any() and not np.isin(labels, classes[members]).any():
            yield head, members


def sum_nested(probs: AnyArray, labels: AnyArray, nesting: AnyArray | None) -> AnyArray:
    """Move the probabilities (num_samples, num_classes) to the site's :func:`coarse_labels`.

    Example:
        >>> sum_nested(np.array([[0, 0.3, 0.3, 0.4]]), np.array([0]), np.array([0, 0, 0, -1]))
        array([[0.6, 0. , 0. , 0.4]])
    """
    for head, members in coarse_labels(labels, nesting):
        total = probs[:, members].sum(axis=1)
        probs = probs * ~members
        probs[:, head] += total
    return probs


def sum_by_site(
    probs: AnyArray, labels: AnyArray, owners: AnyArray, nesting: AnyArray | None
) -> AnyArray:
    """Apply :func:`sum_nested` to the samples of each site.

    Args:
        probs: A model's probabilities, shape (num_samples, num_classes).
        labels: The samples' labels, shape (num_samples,).
        owners: The index of each sample's site, shape (num_samples,).
        nesting: The sites' nesting, shape (num_sites, num_classes), if any.
    """
    if nesting is None:
        return probs
    probs = probs.copy()
    for index in np.flatnonzero((nesting >= 0).any(axis=1)):
        rows = owners == index
        probs[rows] = sum_nested(probs[rows], labels[rows], nesting[index])
    return probs


def divide_nested(probs: AnyArray, nesting: AnyArray | None) -> AnyArray:
    """Divide a teacher's coarse outputs evenly among their classes, as its ``label_map`` would.

    Example:
        >>> divide_nested(np.array([[0.6, 0, 0, 0.4]]), np.array([0, 0, 0, -1]))
        array([[0. , 0.3, 0.3, 0.4]])
    """
    for head, members in coarse_labels(np.empty(0), nesting):
        probs = probs + probs[:, [head]] * members / members.sum()
        probs[:, head] = 0
    return probs


def refine_coarse(probs: AnyArray, nesting: AnyArray | None) -> AnyArray:
    """Move the coarse outputs of a model that learned all sites' labels to the finer classes.

    They are divided as the finer outputs are. A class whose members differ between sites, such as
    ``other``, keeps what the sites that lack each member do not account for.

    Example:
        >>> refine_coarse(np.array([[0.4, 0.1, 0.3, 0.2]]), np.array([[0, 0, 0, -1]]))
        array([[0. , 0.2, 0.6, 0.2]])
        >>> refine_coarse(np.array([[0.6, 0.1, 0.3]]), np.array([[0, 0, -1], [0, -1, 0]]))
        array([[0.2, 0.2, 0.6]])
    """
    if nesting is None:
        return probs
    probs = probs.copy()
    for head in np.flatnonzero(mark_coarse(nesting)):
        is_member = (nesting == head) & (np.arange(probs.shape[1]) != head)
        members, lacking = is_member.any(axis=0), is_member.mean(axis=0)
        is_rest = len(np.unique(is_member[is_member.any(axis=1)], axis=0)) > 1
        odds = lacking / (1 - lacking).clip(TINY) if is_rest else 1
        shares = (probs * odds)[:, members] + TINY
        total = shares.sum(axis=1)
        moved = np.minimum(probs[:, head], total if is_rest else 1)
        probs[:, members] += shares * (moved / total)[:, None]
        probs[:, head] -= moved
    return probs


def mark_coarse(nesting: AnyArray) -> BoolArray:
    """Mark the classes that include others at any site, shape (num_classes,)."""
    heads = [head for row in nesting for head, _ in coarse_labels(np.empty(0), row)]
    return np.isin(np.arange(nesting.shape[1]), heads)
