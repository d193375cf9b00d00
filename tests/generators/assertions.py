"""Assertions that hold for every kind of generator."""

import numpy as np

from fedkd.generators import SENSITIVITY, load_generator


def flat(arrays):
    return np.concatenate([np.ravel(array) for array in arrays.values()]).astype(float)


def assert_valid(generator):
    generator = load_generator(generator.to_bytes())
    samples = generator.sample(20, seed=0)
    probs = generator.predict_proba(samples)
    assert probs.shape == (20, generator.kind.num_classes)
    np.testing.assert_allclose(probs.sum(axis=1), 1)
    if isinstance(samples, np.ndarray):
        assert np.isfinite(samples).all()


def assert_sensitivity(kind, inputs, labels):
    """Remove each sample in turn, and return the largest change."""
    rows = np.arange(len(labels))
    full = kind.compute(inputs, labels, None)
    assert {name: array.shape for name, array in full.items()} == kind.shapes
    assert all(array.dtype == np.int64 for array in full.values())
    others = (np.delete(rows, row) for row in rows)
    changes = [flat(full) - flat(kind.compute(inputs[i], labels[i], None)) for i in others]
    largest = np.linalg.norm(changes, axis=1).max()
    assert largest <= SENSITIVITY
    return largest
