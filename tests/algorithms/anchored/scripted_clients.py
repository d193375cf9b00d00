"""Clients of anchored rounds that follow a script instead of training."""

from dataclasses import asdict, replace

import numpy as np

from fedkd.algorithms import softmax
from fedkd.algorithms.anchored import TEACHING, VALIDATION
from fedkd.calibration.validation import SCALES, ValidationSums
from fedkd.federation.server_view import Part
from tests.memory_federation import MemoryClient, MemoryFederation, as_sent


class MaskedFederation(MemoryFederation):
    """Gives the server only the sum of each step's replies, as secure aggregation does."""

    def sum(self, name, index, among=None):
        total = super().sum(name, index, among)
        replies = [part.arrays for part in total.parts]
        arrays = {key: sum(reply[key] for reply in replies) for key in replies[0]}
        return replace(total, parts=[Part(total.clients, arrays)])


def distributions(seed: int, concentration: float = 0.3) -> np.ndarray:
    return np.random.default_rng(seed).dirichlet(np.full(5, concentration), 300)


def validation(loss: float, gain: float = 0, count: float = 100) -> dict:
    """A reply with student 0's mean loss, which the current student lowers by ``gain``."""
    losses = count * (loss - gain * np.outer(SCALES, np.ones_like(SCALES)))
    return asdict(ValidationSums(np.array([count]), losses, np.ones(5), np.ones((2, 5))))


def scripted(num_samples: int, first: dict | None, later: dict | None, **options) -> MemoryClient:
    """A client with these validations of student 0 and of later ones, which teaches no change."""
    replies = {
        VALIDATION: lambda index, **_: first if index == 1 else later,
        TEACHING: lambda _, student: {"probs": as_sent(softmax(student.logits, 2))},
    }
    return MemoryClient(num_samples, replies=replies, **options)
