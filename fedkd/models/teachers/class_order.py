"""Find out whether a pretrained teacher's classes were named in the wrong order.

Many checkpoints call their classes ``LABEL_0``, ``LABEL_1`` and so on, and their users must guess.
"""

import numpy as np
import scipy

from fedkd._utils.arrays import Int64Array

MIN_CLASS_SIZE = 5  # Fewer samples say too little about a class's recall.
MIN_RECALL_GAIN = 0.2
MIN_Z_SCORE = 3


def find_better_order(
    predicted: Int64Array, labels: Int64Array, classes: Int64Array
) -> dict[int, int]:
    """Return the renaming of a teacher's classes that fits the labels clearly better, if any.

    The candidate is the permutation with the highest mean recall, since accuracy would mistake a
    different class prior for a wrong order. It must raise the recall of the classes that it moves
    by ``MIN_RECALL_GAIN`` on average, and be right on more samples by McNemar's test.

    Args:
        predicted: The teacher's class indices, shape (num_samples,).
        labels: The true ones, shape (num_samples,).
        classes: The sorted indices of the classes that may trade places.

    Returns:
        The better index of each class that moves. It is empty if the order seems right.

    Example:
        >>> labels = np.array([0, 1, 2] * 10)
        >>> find_better_order(np.array([1, 0, 2] * 10), labels, np.arange(3))
        {0: 1, 1: 0}
    """
    is_label = labels[:, None] == classes
    counts = (predicted[:, None] == classes).T.astype(np.float64) @ is_label
    sizes = is_label.sum(axis=0)
    recall = np.where(sizes >= MIN_CLASS_SIZE, counts / sizes.clip(1), 0)
    # With this bonus for staying, each class that moves must earn it.
    bonus = MIN_RECALL_GAIN * np.diag(np.where(sizes >= MIN_CLASS_SIZE, 1, 1e-6))
    old, new = scipy.optimize.linear_sum_assignment(recall + bonus, maximize=True)
    is_moved = old != new
    wins = counts[old, new][is_moved].sum()
    losses = counts[old, old][is_moved].sum()
    if wins - losses <= MIN_Z_SCORE * np.sqrt(wins + losses):
        return {}
    return dict(zip(classes[old[is_moved]].tolist(), classes[new[is_moved]].tolist(), strict=True))


def find_numbering(predicted: Int64Array, labels: Int64Array, count: int) -> Int64Array | None:
    """Return the label that each output of a teacher stands for, if the samples clearly show it.

    An encoder numbers the labels in sorted order, so that is assumed unless another order fits
    better. Then every class must have enough samples to show its place.

    Args:
        predicted: The index of the teacher's most probable output, shape (num_samples,).
        labels: The rank of the true label among as many as it has outputs, shape (num_samples,).
        count: The number of outputs.

    Example:
        >>> labels = np.array([0, 1, 2] * 10)
        >>> find_numbering(2 - labels, labels, 3), find_numbering(0 * labels, labels, 3)
        (array([2, 1, 0]), None)
    """
    sizes = np.bincount(labels, minlength=count)
    order = np.arange(len(sizes))
    moves = find_better_order(predicted, labels, order)
    if moves and sizes.min() < MIN_CLASS_SIZE:
        return None
    order[list(moves)] = list(moves.values())
    chance = np.bincount(order[predicted], minlength=len(sizes)) @ sizes / len(labels) ** 2
    excess = np.count_nonzero(order[predicted] == labels) - chance * len(labels)
    return order if excess > MIN_Z_SCORE * np.sqrt(len(labels) * chance * (1 - chance)) else None
