"""Choose the generator of a synthetic transfer set from a scenario's public settings."""

from __future__ import annotations

from pathlib import PurePath
from typing import Any

from fedkd.data.config import DataConfig
from fedkd.federation.privacy.config import PrivacyConfig, get_mechanism
from fedkd.federation.releases import (
    EMBEDDING_STATISTICS,
    HASHED_WORDS,
    TABLE_STATISTICS,
    TEXT_STATISTICS,
)
from fedkd.generators.hashed_texts import NUM_HASHES
from fedkd.models.spec import ModelSpec, TeacherSpec

_ENCODER_KEYS = ("model", "name", "max_length", "image_size", "dtype")


def has_tables(data: DataConfig, student_model: str) -> bool:
    """Return whether the samples are table rows. Arrays have no type, so the student tells."""
    return data.input_type == "table" or (data.input_type is None and student_model == "mlp")


def frozen_encoder(model: ModelSpec) -> ModelSpec | None:
    """Return the settings that determine a model's frozen embeddings, or None if it has none."""
    settings = model.settings
    if model.model not in ("encoder", "backbone") or settings.get("fine_tune"):
        return None
    return ModelSpec(**{key: settings[key] for key in _ENCODER_KEYS if key in settings})


def shares_encoder(teacher: ModelSpec, student: ModelSpec) -> bool:
    """Return whether both are heads on one frozen model, which each may keep in its own place."""

    def identity(model: ModelSpec) -> dict[str, Any] | None:
        encoder = frozen_encoder(model)
        name = PurePath(str(model.settings.get("name"))).name
        return None if encoder is None else encoder.settings | {"name": name, "dtype": None}

    return identity(student) is not None and identity(teacher) == identity(student)


def choose_statistic(
    data: DataConfig, teacher: TeacherSpec, student: ModelSpec, privacy: PrivacyConfig
) -> str:
    """Return the name of the statistic to fit a generator to, or "" if the inputs have none.

    Args:
        data: The ``[data]`` table.
        teacher: The ``[teacher]`` table. Only heads on the student's encoder can read embeddings.
        student: The ``[student]`` table.
        privacy: The ``[privacy]`` table. Under DP, words are only collected as hashes.
    """
    if has_tables(data, student.model):
        return TABLE_STATISTICS
    if data.input_type not in (None, "text", "image"):
        return ""
    is_noisy = privacy.needs_selection or get_mechanism(privacy).protection == "noisy-sums"
    teachers = [teacher.for_client(-1, "")]
    for client in (client for table in teacher.override for client in table.clients):
        teachers.append(
            teacher.for_client(*((client, "") if isinstance(client, int) else (-1, client)))
        )
    queried = [] if is_noisy or privacy.statistics_only else teachers
    if frozen_encoder(student) and all(shares_encoder(model, student) for model in queried):
        return EMBEDDING_STATISTICS
    has_images = data.input_type == "image" or student.model in ("cnn", "backbone")
    if has_images:
        return ""
    if is_noisy:
        return HASHED_WORDS if _reads_hashed_words(student) else ""
    return TEXT_STATISTICS


def _reads_hashed_words(student: ModelSpec) -> bool:
    """Return whether the model gives all words with the same hash the same feature."""
    num_features = student.settings.get("num_features", NUM_HASHES)
    is_valid = isinstance(num_features, int) and num_features > 0
    return student.model == "bow" and is_valid and NUM_HASHES % num_features == 0
