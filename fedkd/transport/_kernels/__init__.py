"""JIT-compiled Sinkhorn kernels."""
