"""Optimal transport between class distributions.

``ground_cost`` builds the cost matrix, and ``solver_choice`` selects a closed form, ``sinkhorn`` or
POT (``exact``), which ``solver`` builds. Sinkhorn runs in ``_kernels`` on the CPU. Copying a batch
there avoids hundreds of small GPU kernel launches. The public interface is
:func:`fedkd.losses.knot_loss`.
"""
