"""Membership inference on runs with one, three and five rounds."""
