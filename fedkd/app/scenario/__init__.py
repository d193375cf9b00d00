"""Configuration classes for scenario files, and their loading and validation."""
