"""A user's own PyTorch modules as teachers and students.

Start at :mod:`.model`, which builds the module from the user's function. :mod:`.batches` defines
what its ``forward`` receives.
"""
