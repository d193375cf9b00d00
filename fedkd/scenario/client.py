"""``client.toml``: what the operator of one client on real machines decides."""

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
    """Where a client's private rows lie; paths are relative to the client's folder."""

    path: str = Field("", description="csv, jsonl or parquet file with the private rows")
    text_column: str = "text"
    label_column: str = "label"
    test: str | None = Field(None, description="file with rows that only measure the teacher")
    delimiter: str | None = Field(None, description="what separates the columns of a csv file")
    on_bad_rows: Literal["error", "drop"] = Field(
        "error", description="rows without text or label are an error, or dropped and counted"
    )
    dialogue_column: str = Field("dialogue_id", description="column that names a dialogue")
    turn_column: str = Field("utterance_id", description="column of the number in a dialogue")


class ClientSettings(BaseConfig):
    """One client of a deployment."""

    name: ClientName
    server: str = Field(description="HOST:PORT")
    flower: str | None = Field(None, description="release of Flower that all machines need")
    data: ClientDataConfig = ClientDataConfig()
    teacher: ModelSpec = ModelSpec()
    topics: TopicModelConfig | None = Field(
        None, description="topic model, in place of the teacher"
    )
    plugins: tuple[str, ...] = Field((), description="Python files with models and mechanisms")
    adversary: AttackConfig | None = Field(
        None, description="answers wrongly on purpose, for exercises"
    )


@dataclass(frozen=True)
class PrivateFile:
    """A file of private rows: what ``client.toml`` calls it and says of it, and where it lies."""

    key: str
    raw_path: str
    path: Path
