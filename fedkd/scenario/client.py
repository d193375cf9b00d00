"""The ``client.toml`` file, in which an operator configures one client of a deployment."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from fedkd.scenario.adversaries import AttackConfig
from fedkd.scenario.base import BaseConfig
from fedkd.scenario.config import ModelSpec
from fedkd.scenario.topics import TopicModelConfig

CLIENT_NAME_PATTERN = r"[A-Za-z0-9][A-Za-z0-9_.+-]{0,99}"
ClientName = Annotated[str, Field(pattern=f"^{CLIENT_NAME_PATTERN}$")]
Port = Annotated[int, Field(ge=1, le=65535)]


class ClientDataConfig(BaseConfig):
    """A client's private data files. Paths are relative to the client directory."""

    path: str = Field("", description="CSV, JSON Lines or Parquet file with the training data.")
    text_column: str = "text"
    label_column: str = "label"
    test: str | None = Field(None, description="File with the client's local test set.")
    delimiter: str | None = Field(None, description="CSV delimiter. Detected by default.")
    on_bad_rows: Literal["error", "drop"] = Field(
        "error", description="Whether rows without a text or label raise an error or are dropped."
    )
    dialogue_column: str = Field("dialogue_id", description="Name of the dialogue ID column.")
    turn_column: str = Field("utterance_id", description="Name of the dialogue turn number column.")


class ClientSettings(BaseConfig):
    """Configuration of one client in a deployment."""

    name: ClientName
    server: str = Field(description="Address of the server, as HOST:PORT.")
    flower: str | None = Field(None, description="Flower version required on all machines.")
    data: ClientDataConfig = ClientDataConfig()
    teacher: ModelSpec = ModelSpec()
    topics: TopicModelConfig | None = Field(None, description="Topic model to use as the teacher.")
    plugins: tuple[str, ...] = Field(
        (), description="Python files with custom models or mechanisms."
    )
    adversary: AttackConfig | None = Field(None, description="Poisoning attack, for testing only.")


@dataclass(frozen=True)
class PrivateFile:
    """A private data file: its key and path in ``client.toml``, and its resolved path."""

    key: str
    raw_path: str
    path: Path
