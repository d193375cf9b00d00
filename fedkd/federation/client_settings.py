"""The ``client.toml`` file, in which an operator configures one client of a deployment."""

from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field, SerializerFunctionWrapHandler, model_serializer

from fedkd.config import BaseConfig, PositiveInt
from fedkd.data.config import BinEdges, LabelName, ReaderConfig
from fedkd.errors import DataError
from fedkd.models.spec import ModelSpec
from fedkd.topics.config import TopicModelConfig

CLIENT_NAME_PATTERN = r"[A-Za-z0-9][A-Za-z0-9_.+-]{0,99}"
ClientName = Annotated[str, Field(pattern=f"^{CLIENT_NAME_PATTERN}$")]
Port = Annotated[int, Field(ge=1, le=65535)]


class ClientDataConfig(ReaderConfig):
    """A client's private data files. Paths are relative to the client directory."""

    path: str = Field("", description="CSV, JSON Lines or Parquet file with the training data.")
    num_samples: PositiveInt | None = Field(
        None, description="Training set size to report instead of the exact one. Required with DP."
    )
    num_people: PositiveInt | None = Field(
        None,
        description="Number of people to report as the training set size. With person-level DP, "
        "it is required instead of `num_samples`.",
    )
    class_names: tuple[LabelName, ...] | None = Field(
        None,
        description="The classes that this client's labels may have, in index order. A job must "
        "have them all, and the operator approves any others once. Required with DP.",
    )
    bins: BinEdges | None = Field(
        None, description="The job's `labels.bins`, if the label column is a continuous target."
    )
    test: str | None = Field(None, description="File with the client's local test set.")

    @property
    def states_groups(self) -> bool:
        """Whether the operator has named the group column, or has said that there is none."""
        return "group_column" in self.model_fields_set

    @model_serializer(mode="wrap")
    def _keep_order(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Keep the keys in a fixed order, because stored data versions hash this text."""
        values = serialize(self)
        order = [name for name in type(self).model_fields if name != "group_column"]
        order.insert(order.index("on_bad_cells"), "group_column")
        order.insert(order.index("schema_"), "schema")
        return {name: values[name] for name in order if name in values}


class ServiceSettings(BaseConfig):
    """Settings that the server and the clients of a deployment have in common."""

    monitor: str | None = Field(
        None, description="HOST:PORT at which to serve /health and Prometheus /metrics over HTTP."
    )
    max_message_mb: int = Field(256, ge=6, description="Size limit of an incoming message, in MB.")
    max_disk_mb: int = Field(
        50_000, gt=0, description="Refuse new work while the state and results exceed this size."
    )


class ClientSettings(ServiceSettings):
    """Configuration of one client in a deployment."""

    name: ClientName
    server: str = Field(description="Address of the server, as HOST:PORT.")
    data: ClientDataConfig = ClientDataConfig()
    teacher: ModelSpec = ModelSpec()
    topics: TopicModelConfig | None = Field(None, description="Topic model to use as the teacher.")
    plugins: tuple[str, ...] = Field(
        (), description="Python files with custom models or mechanisms."
    )
    min_reply_seconds: float = Field(
        1.0,
        ge=0,
        le=600,
        description="Under DP, no reply that reads private data is faster, and slower ones are "
        "delayed by up to their own duration, so that time reveals little about a record. 0 turns "
        "the delays off.",
    )


@dataclass(frozen=True)
class PrivateFile:
    """A private data file: its key and path in ``client.toml``, and its resolved path."""

    key: str
    raw_path: str
    path: Path

    @classmethod
    def find(cls, folder: Path, key: str, raw_path: str) -> PrivateFile:
        """Locate a file relative to the client directory, or raise :class:`DataError`."""
        if not raw_path or not (folder / raw_path).exists():
            hint = "Set it in client.toml to an existing CSV, JSONL or Parquet file."
            raise DataError(
                "$key is $value, which is not a file.", key=key, value=raw_path, hint=hint
            )
        return cls(key, raw_path, folder / raw_path)

    def check_suffix(self, suffixes: Collection[str]) -> None:
        """Raise :class:`DataError` unless the file has one of these formats."""
        if self.path.suffix.lower() not in suffixes and not self.path.is_dir():
            message = f"$key is $value, but it must end in one of {', '.join(suffixes)}."
            raise DataError(message, key=self.key, value=self.raw_path)
