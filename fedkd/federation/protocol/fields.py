"""The scalar fields of messages, which declarations of releases name without importing Flower."""

from collections.abc import Mapping

Scalar = int | float | str | bytes  # As in Flower. Only requests have bytes.
Fields = Mapping[str, Scalar]

GENERATOR_FIELD = "generator"
TRAINS = "trains"  # marks a request that may take longer than the timeout
