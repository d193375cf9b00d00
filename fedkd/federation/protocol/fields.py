"""The scalar fields of messages, which declarations of releases name without importing Flower."""

from collections.abc import Mapping

Scalar = int | float | str
Fields = Mapping[str, Scalar]

REFUSED = "refused"  # reply field with the reason for declining co-distillation
REFUSED_KEY = "refused_key"
REFUSED_CODE = "refused_code"
GENERATOR_FIELD = "generator"
