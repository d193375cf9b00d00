"""From recordings to a student: windows, people as groups, and features that fit nothing.

Run this file to train on made-up sensors, first on fixed features and then with a 1-D CNN. Nothing
is downloaded. docs/tables.md explains each step.

In a deployment, each site computes the features itself, and saves them as a table with columns for
the label and the person. With few people per site, the server ignores their statistics, and the
features of public recordings then help a little, as ``public=features(x_public)``.
"""

import numpy as np
from torch import nn

import fedkd

QUANTILES = np.linspace(0, 1, 9)
NUM_SEGMENTS = 16
NUM_BANDS = 24  # at most, since the lowest ones merge in a short window
TINY = 1e-30  # keeps the features of a constant channel finite


def windows(recordings, labels, people, length):
    """Cut recordings of shape (channels, time) into windows, dropping what is left at their ends.

    Returns:
        The windows, shape (num_windows, channels, length), and the label and person of each.
    """
    shapes = sorted({np.shape(recording) for recording in recordings})
    if any(len(shape) != 2 or shape[0] != shapes[0][0] or shape[1] < length for shape in shapes):
        raise ValueError(
            f"Recordings need the shape (channels, time), with the same channels and at least "
            f"{length} steps, but have {shapes[:3]}. If time comes first, pass `recording.T`. "
            "For one channel, pass `recording[None]`."
        )
    rows = [
        (np.asarray(recording)[:, start : start + length], label, person)
        for recording, label, person in zip(recordings, labels, people, strict=True)
        for start in range(0, np.shape(recording)[1] - length + 1, length)
    ]
    return tuple(np.array(column) for column in zip(*rows, strict=True))


def features(x):
    """Describe windows of shape (num_windows, channels, time) by one row of numbers each.

    A row depends on its own window alone, so all sites agree without sharing anything.
    """
    x = np.asarray(x, np.float64)
    if x.ndim != 3 or x.shape[2] < max(x.shape[1], NUM_SEGMENTS):
        raise ValueError(
            f"Windows need the shape (num_windows, channels, time), with at least {NUM_SEGMENTS} "
            f"steps and no fewer steps than channels, but have {x.shape}. If channels come last, "
            "pass `x.swapaxes(1, 2)`. For one channel, pass `x[:, None]`."
        )
    # The distributions of the values, their slopes and their curvatures
    parts = [np.moveaxis(np.quantile(np.diff(x, n), QUANTILES, axis=2), 0, 2) for n in range(3)]
    # The coarse course over time
    parts += [part.mean(axis=2, keepdims=True) for part in np.array_split(x, NUM_SEGMENTS, axis=2)]
    # The log power in frequency bands of growing width
    centered = x - x.mean(axis=2, keepdims=True)
    power = np.abs(np.fft.rfft(centered)) ** 2
    edges = np.unique(np.geomspace(1, power.shape[2] - 1, NUM_BANDS + 1).astype(int))
    parts.append(np.log(np.add.reduceat(power, edges[:-1], axis=2) + TINY))
    # The correlation of each pair of channels
    scaled = centered / (centered.std(axis=2, keepdims=True) + TINY)
    first, second = np.triu_indices(x.shape[1], 1)
    correlations = (scaled @ scaled.swapaxes(1, 2))[:, first, second] / x.shape[2]
    return np.hstack([np.concatenate(parts, axis=2).reshape(len(x), -1), correlations])


def public_schema(public):
    """Declare each feature's range for differential privacy, from windows that are not private."""
    lows, highs = np.quantile(features(public), [0.01, 0.99], axis=0).tolist()
    fields = [
        {"name": f"x{index}", "type": "number", "constraints": {"minimum": low, "maximum": high}}
        for index, (low, high) in enumerate(zip(lows, highs, strict=True))
    ]
    return {"fields": fields}


class CNN(nn.Module):
    """A small 1-D network. Averaging over time lets it find a pattern anywhere in the window."""

    def __init__(self, num_classes, channels=3):
        super().__init__()
        self.body = nn.Sequential(
            nn.Conv1d(channels, 16, kernel_size=7, stride=2),
            nn.ReLU(),
            nn.Conv1d(16, 32, kernel_size=7, stride=2),
            nn.ReLU(),
        )
        self.head = nn.Linear(32, num_classes)

    def forward(self, x):
        """Map windows of shape (batch_size, channels, time) to logits."""
        return self.head(self.body(x).mean(dim=2))


def made_up_recordings(people):
    """Return two recordings of each numbered person, with their labels and people."""
    rows = []
    for person in people:
        rng = np.random.default_rng(person)
        for label, speed in (("walk", 0.5), ("run", 1.0)):
            time = np.arange(rng.integers(200, 300)) * speed * rng.uniform(0.9, 1.1)
            waves = np.sin(time + rng.uniform(0, 2 * np.pi, (3, 1)))
            rows.append((waves + rng.normal(0, 0.5, waves.shape), label, person))
    return tuple(zip(*rows, strict=True))


if __name__ == "__main__":
    north, south, public, new = (
        windows(*made_up_recordings(range(start, start + 10)), length=32)
        for start in (0, 10, 20, 30)
    )
    x_new, y_new, _ = new

    tables = [(features(x), y, people) for x, y, people in (north, south)]
    student = fedkd.fit(tables).student
    print(f"Fixed features: {student.score(features(x_new), y_new):.3f}")

    student = fedkd.fit([north, south], student=CNN, overrides={"data.transfer": public[0]}).student
    print(f"CNN with public windows: {student.score(x_new, y_new):.3f}")
