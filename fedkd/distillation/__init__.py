"""In-memory distillation with :func:`fedkd.distill`, without scenarios or run directories."""
