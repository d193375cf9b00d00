"""Default anchored rounds and their linear teachers, in NumPy and without fedkd.

These are the equations of docs/methods/anchored.md. A new rule for the default rounds enters this
file first, and ``test_reference.py`` then holds the product to it.

All clients reply, and each student fits its targets exactly. A student is therefore just its logits
on the queries, shape (num_queries, num_classes), and has no weights to round. The final blend and
its intercepts are left out.
"""

from statistics import median_low

import numpy as np
from scipy.special import log_softmax, logsumexp, softmax

TEMPERATURE = 2.0
STEP_SIZE = 0.5
MOMENTUM = 0.5
SCALES = np.linspace(0, 1.8, 13)


def blend_loss(logits, first, labels):
    """Return the negative log marginal likelihood of a · logits + b · first, per sample."""
    grid = [(a, b) for a in SCALES for b in SCALES if a or b]
    log_prior = log_softmax([-(((a + b - 1) / 0.25) ** 2) / 2 for a, b in grid])
    rows = np.arange(len(labels))
    losses = [-log_softmax(a * logits + b * first, axis=1)[rows, labels] for a, b in grid]
    return -logsumexp(log_prior - np.minimum(losses, 10).sum(axis=1)) / len(labels)


def clip(updates, shares):
    """Clip updates, (num_clients, num_queries, num_classes), to 1.5 times the median norm."""
    norms = np.sqrt(np.square(updates).sum(axis=2).mean(axis=1)) / shares
    limit = max(1.5 * median_low(norms), 0.05)
    return updates * np.minimum(1, limit / norms)[:, None, None]


def limited_sum(anchor, updates, shares):
    """Add up the updates, and limit each gain by what all but its largest contributor add."""
    total = updates.sum(axis=0)
    others = total - updates.max(axis=0)
    share = np.maximum(shares, 1 / len(shares))[updates.argmax(axis=0)]
    allowance = np.maximum(1.5, -np.log(anchor.mean(axis=0))) * share * anchor
    gains = np.clip(total, 0, np.maximum(0, allowance + others + np.maximum(0, others)))
    losses = np.maximum(0, -total)
    return gains - losses * gains.sum(axis=1, keepdims=True) / losses.sum(axis=1, keepdims=True)


def clip_queries(difference):
    """Center each query's change of logits, and limit its norm to the median over the queries."""
    centered = difference - difference.mean(axis=1, keepdims=True)
    norms = np.linalg.norm(centered, axis=1, keepdims=True)
    return centered * np.minimum(1, np.median(norms) / norms)


def anchored_rounds(first, teach, sizes, class_sizes, *, rows, labels, is_masked, max_rounds=5):
    """Return all students, their blend losses and the index of the best.

    Args:
        first: Student 0.
        teach: Maps the round and the anchor to each client's probabilities at the temperature,
            shape (num_clients, num_queries, num_classes).
        sizes: The number of samples of each client.
        class_sizes: The number of samples of each class.
        rows: The queries that stand in for the clients' held-out samples.
        labels: Their labels.
        is_masked: Whether secure aggregation hides all but the sum of the replies.
        max_rounds: The largest number of rounds.
    """
    shares = sizes / sizes.sum()
    can_compare = len(sizes) >= 3 and not is_masked
    smallest_group = min(0.05, shares.min(), class_sizes.min() / class_sizes.sum())
    is_measurable = smallest_group * len(labels) >= 20
    doubt = max(0, 1 - len(labels) / 50)
    students = [first]
    losses = [blend_loss(first[rows], first[rows], labels)]
    best = num_setbacks = num_stalled = gain = 0
    while len(students) <= max_rounds and num_stalled < 2:
        anchor = softmax(students[-1] / TEMPERATURE, axis=1)
        updates = teach(len(students), anchor) - anchor
        update = limited_sum(anchor, clip(updates, shares), shares) if can_compare else sum(updates)
        targets = np.maximum(anchor + STEP_SIZE / (1 + num_setbacks) * update, 0.2 * anchor)
        logits = TEMPERATURE * np.log(targets)
        if gain > 0:
            difference = students[-1] - students[-2]
            logits += MOMENTUM * (difference if can_compare else clip_queries(difference))
        students.append(log_softmax(logits, axis=1))
        losses.append(blend_loss(students[-1][rows], first[rows], labels))

        scores = np.array(losses) - doubt * np.arange(len(losses)) / len(labels)
        if scores[best] - scores[-1] > (0 if best else (1 - doubt) / len(labels)):
            best = len(students) - 1
        gain = scores[-2] - scores[-1]
        negligible = is_measurable * min(0.01 * losses[-1], 0.05 * smallest_group)
        num_setbacks += gain < 0
        num_stalled = 0 if gain > negligible else num_stalled + (2 if abs(gain) < negligible else 1)
    return students, losses, best


def linear_teacher(queries, own, labels, weights, *, num_private, l2_strength, rank):
    """Return the logits of a linear teacher on the queries.

    Args:
        queries: Their features, shape (num_queries, num_features).
        own: Those of the client's samples.
        labels: The client's labels.
        weights: The student, shape (num_features + 1, num_classes), with the bias last.
        num_private: The number of samples of all clients.
        l2_strength: The teacher's setting.
        rank: The number of exact eigenvalues.
    """
    norm = np.sqrt(np.square(queries).sum(axis=1).mean())
    anchor, logits = (rows @ weights[:-1] + weights[-1] for rows in (queries, own))
    queries, own = (np.c_[rows, np.full(len(rows), norm / 10)] for rows in (queries, own))
    num_classes = weights.shape[1]
    gradient = own.T @ (softmax(logits, axis=1) - np.eye(num_classes)[labels])
    largest = softmax(anchor, axis=1).max(axis=1)
    variance = max(np.mean(largest * (1 - largest)) * num_classes / (num_classes - 1), 0.1)
    values, vectors = np.linalg.eigh(queries.T @ queries)
    if rank < len(values):
        values[:-rank] = values[-rank] / 2
    mass = 0.4 * variance * num_private
    curvature = l2_strength * norm**2 / 4 + mass / len(queries) * values
    matrix = (vectors * curvature) @ vectors.T
    mean = own.mean(axis=0)
    shift = mean @ np.linalg.solve(matrix, mean)
    chance = np.square(own[:, :-1]).sum() / len(own) ** 2 / curvature[0]
    matrix += max(0, mass / 4 * (shift - chance) - 1) / shift * np.outer(mean, mean)
    return anchor - queries @ np.linalg.solve(matrix, gradient)


def secant_step(anchor, update, difference, step_size):
    """Return a linear student's step size and momentum in a later round without validation.

    Args:
        anchor: The student's softened probabilities.
        update: The round's combined update.
        difference: The change of the student's logits in the last round.
        step_size: That round's step size.
    """
    last = (difference - (anchor * difference).sum(axis=1, keepdims=True)) / TEMPERATURE
    slope = step_size * (update * last).sum() / (anchor * last**2).sum()
    if slope < 0:
        return step_size / (1 - slope), 0
    return step_size, slope / (1 - slope) if slope < 1 / 3 else MOMENTUM
