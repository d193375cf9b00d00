"""The ``[teacher]`` and ``[student]`` tables, which name a model type and its settings."""

from typing import Any

from pydantic import Field

from fedkd.config import (
    ExtensibleConfig,
    OverrideConfig,
    apply_overrides,
    automatic,
)

TEXT_MODEL = "bow"


class BaseModelSpec(ExtensibleConfig):
    """Raw model settings, which ``fedkd.models`` validates later."""

    model: str | None = Field(None, description="Model type. Inherited if not set.")

    @property
    def settings(self) -> dict[str, Any]:
        """The model type and settings, as stored in ``client.json`` and ``client.toml``."""
        kind = {} if self.model is None else {"model": self.model}
        return {**(self.model_extra or {}), **kind}


class ModelSpec(BaseModelSpec):
    """The type and hyperparameters of a teacher or student model."""

    model: str = automatic(
        TEXT_MODEL,
        "Model type. If unset, it follows `data.input_type`, such as 'bow' for texts. It "
        "then has a hidden layer if a method reads embeddings.",
    )

    @property
    def added_encoder(self) -> str | None:
        """The ``encoder`` of a bag of words. A plugin's key of that name means something else."""
        return self.settings.get("encoder") if self.model == "bow" else None


class TeacherOverride(OverrideConfig, BaseModelSpec):
    """Teacher settings that apply only to specific clients."""


class TeacherSpec(BaseModelSpec):
    """The teacher model of every client, unless overridden."""

    model: str | None = Field(
        None,
        description="Model type. If unset, it follows `data.input_type`, such as 'bow' for texts. "
        "It then has a hidden layer if a method reads embeddings. "
        "Noisy sums on public texts use a student's frozen encoder instead.",
    )
    override: tuple[TeacherOverride, ...] = ()

    @property
    def settings(self) -> dict[str, Any]:
        """The shared settings. An unset model is a bag of words, unless a plan chooses another."""
        return super().settings | {"model": self.model or TEXT_MODEL}

    def for_client(self, index: int, name: str) -> ModelSpec:
        """Return the settings of one client's teacher."""
        settings = self.settings
        for override in self.override:
            # A transformer's hidden size is unrelated to that of a small classification head.
            models = {settings["model"], override.model}
            switches = "transformer" in models and models & {"bow", "encoder"}
            if switches and override.applies_to(index, name):
                settings.pop("hidden_size", None)
            settings = apply_overrides(settings, [override], index, name)
        return ModelSpec(**settings)

    def table_key(self, index: int, name: str) -> str:
        """Return the dotted key of the last table that applies to a client, for messages.

        A setting there is sure to reach that client's teacher. One in ``[teacher]`` may be
        overridden, and also reaches the other clients' teachers.
        """
        key = "teacher"
        for position, override in enumerate(self.override):
            if override.applies_to(index, name):
                key = f"teacher.override.{position}"
        return key


def teacher_tables(teacher: TeacherSpec) -> dict[str, ModelSpec]:
    """Return the model of ``[teacher]``, and of each override, by its key."""
    tables = {"teacher": teacher.settings}
    for index, override in enumerate(teacher.override):
        tables[f"teacher.override.{index}"] = teacher.settings | override.settings
    return {key: ModelSpec(**settings) for key, settings in tables.items()}
