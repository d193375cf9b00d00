"""A user's own PyTorch modules as teachers and students."""
