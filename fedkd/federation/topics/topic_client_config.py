"""A client's local topic model configuration, stored in ``topics.json``."""

from __future__ import annotations

from pathlib import Path

from pydantic import ValidationError

from fedkd._utils.files import write_text
from fedkd.config import BaseConfig
from fedkd.errors import DataError
from fedkd.federation.client_config import TOPIC_CONFIG_FILE
from fedkd.topics.config import (
    TopicModelConfig,
    TopicsConfig,
    TopicUploadConfig,
    VocabularyConfig,
)


class TopicClientConfig(BaseConfig):
    """A client's local topic model configuration, which the server cannot change."""

    model: TopicModelConfig
    encoder: str
    vocabulary: VocabularyConfig
    upload: TopicUploadConfig

    def write(self, folder: Path) -> None:
        """Write the configuration to the client directory."""
        write_text(
            folder / TOPIC_CONFIG_FILE, self.model_dump_json(indent=1, exclude_none=True) + "\n"
        )


def topic_client_config(topics: TopicsConfig, model: TopicModelConfig) -> TopicClientConfig:
    """Combine a client's model settings with the shared settings of the scenario."""
    return TopicClientConfig(
        model=topics.with_defaults(model),
        encoder=topics.encoder,
        vocabulary=topics.vocabulary,
        upload=topics.upload,
    )


def read_topic_client_config(folder: Path) -> TopicClientConfig:
    """Read ``topics.json`` from a client directory.

    Raises:
        DataError: If the file is missing or invalid.
    """
    try:
        return TopicClientConfig.model_validate_json(
            (folder / TOPIC_CONFIG_FILE).read_text(encoding="utf-8")
        )
    except (OSError, ValidationError) as error:
        raise DataError(
            f"Client $value has no valid {TOPIC_CONFIG_FILE}.",
            key="client",
            value=folder.name,
            hint="Set up the client with a scenario that has a [topics] table.",
        ) from error
