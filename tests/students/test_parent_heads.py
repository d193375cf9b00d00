"""Combining a parent's linear head with a job's."""

import numpy as np
import pytest

from fedkd.students.parent.heads import extend_head, pool_heads

DIM = 64
OLD = np.array([0, 2, 3])


def predict(head, rows):
    return (rows @ head[:, :-1].T + head[:, -1]).argmax(axis=1)


def test_each_class_takes_its_own_weight_whatever_both_heads_add_to_all_classes():
    rng = np.random.default_rng(0)
    job = rng.normal(size=(4, DIM + 1))
    parent = job[OLD] + rng.normal(size=DIM + 1)
    parent[2] += 1
    pooled = pool_heads(job, parent, OLD, np.array([0.5, 0.5, 1.0]))
    np.testing.assert_allclose(pooled, job + np.array([[0], [0], [0], [1]]), atol=1e-12)


@pytest.mark.parametrize("seed", range(3))
def test_noise_that_all_stand_ins_share_does_not_make_old_rows_new(seed):
    rng = np.random.default_rng(seed)
    domain, noise, *topics = np.linalg.qr(rng.normal(size=(DIM, 6)))[0].T
    topics = np.array(topics)
    labels = np.arange(400) % 4
    rows = domain + topics[labels] + 0.1 * rng.normal(size=(400, DIM))
    parent = np.column_stack([10 * topics[OLD], np.zeros(3)])
    # The job has told real rows of class 1 from stand-ins, whose mean is off by the noise.
    center = domain + 2 * noise
    job = np.zeros((4, DIM + 1))
    job[1, :-1] = 10 * (domain + topics[1] - center)
    job[1, -1] = -job[1, :-1] @ (center + domain + topics[1]) / 2
    assert (predict(pool_heads(job, parent, OLD, np.full(3, 0.99)), rows) == 1).mean() > 0.9

    head = extend_head(job, parent, OLD, center=center, log_odds=np.zeros(4))
    assert (predict(head, rows) == labels).mean() > 0.9
