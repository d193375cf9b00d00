"""JIT-compiled Sinkhorn kernels.

Start at :mod:`.sinkhorn`, the batched solver. :mod:`.stabilized` works for any regularization, and
the other modules provide vectorized building blocks.
"""
