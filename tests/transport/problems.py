"""A Hypothesis strategy for optimal transport problems."""

import numpy as np
import torch
from hypothesis import strategies as st
from torch import Tensor

Problem = tuple[Tensor, Tensor, Tensor]


@st.composite
def problems(draw: st.DrawFn, *, labels: int = 7, zeros: bool = True) -> Problem:
    """Draw float64 marginals of shape (4, num_classes) and a cost matrix with maximum 1."""
    count = draw(st.integers(2, labels))
    generator = np.random.default_rng(draw(st.integers(0, 2**32 - 1)))
    points = generator.normal(size=(count, draw(st.integers(1, 3))))
    cost = np.linalg.norm(points[:, None] - points[None], axis=2)
    a, b = generator.dirichlet(np.full(count, 0.7), (2, 4)) + 1e-4
    if zeros and draw(st.booleans()):
        a[0, 1:] = 0
        b[1, :-1] = 0
    a, b = a / a.sum(axis=1, keepdims=True), b / b.sum(axis=1, keepdims=True)
    return torch.as_tensor(a), torch.as_tensor(b), torch.as_tensor(cost / cost.max())
