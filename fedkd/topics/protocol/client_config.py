"""What a client's operator wrote down about its topic model, in ``topics.json``."""

from __future__ import annotations

from pathlib import Path

from pydantic import ValidationError

from fedkd._utils.files import write_text
from fedkd.errors import DataError, expected
from fedkd.scenario.base import BaseConfig
from fedkd.scenario.topics import (
    TopicModelConfig,
    TopicsConfig,
    TopicUploadConfig,
    VocabularyConfig,
)

TOPIC_CONFIG_FILE = "topics.json"
ALLOWED_QUERIES_FILE = (
    "allowed-queries.json"  # the queries that the scenario makes of a real client
)


class TopicClientConfig(BaseConfig):
    """A client's configuration for topic models, beside its ``client.json``; no server changes it."""

    model: TopicModelConfig
    encoder: str
    vocabulary: VocabularyConfig
    upload: TopicUploadConfig

    def write(self, folder: Path) -> None:
        """Write it into the client's folder."""
        write_text(
            folder / TOPIC_CONFIG_FILE, self.model_dump_json(indent=1, exclude_none=True) + "\n"
        )


def topic_client_config(topics: TopicsConfig, model: TopicModelConfig) -> TopicClientConfig:
    """Return the configuration of a client that takes part in a scenario with this model."""
    return TopicClientConfig(
        model=model,
        encoder=topics.encoder,
        vocabulary=topics.vocabulary,
        upload=topics.upload,
    )


def read_topic_client_config(folder: Path) -> TopicClientConfig:
    """Read it; raises :class:`DataError` where there is none that is whole."""
    try:
        return TopicClientConfig.model_validate_json(
            (folder / TOPIC_CONFIG_FILE).read_text(encoding="utf-8")
        )
    except (OSError, ValidationError) as error:
        raise DataError(
            expected(
                "client", folder.name, f"have a {TOPIC_CONFIG_FILE}", "a scenario with [topics]"
            )
        ) from error
