"""The ``fedkd`` command-line interface. Heavy modules are imported lazily for a fast start."""
