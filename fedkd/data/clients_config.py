"""The ``[clients]`` table: the number of clients and the partitioning of the private data."""

from typing import Literal, Self

from pydantic import Field, model_validator

from fedkd.config import (
    BaseConfig,
    PositiveFloat,
    PositiveInt,
    automatic,
)
from fedkd.errors import ScenarioError

NATURAL_PARTITIONS = ("source", "domain")  # Their clients are real sites.


class PartitionConfig(BaseConfig):
    """The IID or non-IID partitioning of the private data across clients."""

    by: Literal["source", "domain", "iid", "dirichlet", "shards", "quantity", "custom"] = automatic(
        "iid",
        description="Partitioning scheme: one client per entry of `data.source` (the default for a "
        "list, unless `count` differs), one per domain, IID (the default otherwise), Dirichlet "
        "label skew, a few classes per client (shards), or dataset sizes in the ratio 1:2:3:... "
        "(quantity). `fedkd.run` sets 'custom' when it is given a flwr-datasets partitioner.",
    )
    alpha: PositiveFloat | None = Field(
        None,
        description="Concentration of the Dirichlet partition. Smaller values are more non-IID. "
        "With 100 or more clients, one that would be empty gets a single sample.",
    )
    shards_per_client: PositiveInt = Field(
        2, description="Number of label-sorted shards that each client gets with `by = 'shards'`."
    )

    @model_validator(mode="after")
    def _check_alpha(self) -> Self:
        if self.by == "dirichlet" and self.alpha is None:
            raise ScenarioError(
                "A Dirichlet partition requires $key.",
                key="alpha",
                code="missing_key",
                hint="Try alpha = 0.5.",
            )
        if self.alpha is not None and self.by != "dirichlet":
            raise ScenarioError(
                "$key only applies to `by = 'dirichlet'`.", key="alpha", value=self.alpha
            )
        return self


class BaseClientsConfig(BaseConfig):
    """The clients, each of which has private data and a teacher model."""

    count: PositiveInt = Field(description="Number of clients. Optional with one file per client.")
    partition: PartitionConfig = PartitionConfig()
    quorum: PositiveInt | None = Field(
        None,
        description="Number of clients that must reply for the run to continue. Defaults to all "
        "in a simulation, and to two thirds, rounded up, in a deployment.",
    )

    def required_replies(self, num_asked: int, *, deployed: bool) -> int:
        """Return the quorum of a step in which ``num_asked`` clients take part.

        >>> [ClientsConfig(count=n).required_replies(n, deployed=True) for n in (2, 3, 5, 10)]
        [2, 2, 4, 7]
        """
        if self.quorum is not None:
            return min(self.quorum, num_asked)
        return num_asked - num_asked // 3 if deployed else num_asked

    @model_validator(mode="after")
    def _check_quorum(self) -> Self:
        if self.quorum is not None and self.quorum > self.count:
            message = f"$key is $value, but there are only {self.count} clients."
            raise ScenarioError(message, key="quorum", value=self.quorum)
        return self


class ClientsConfig(BaseClientsConfig):
    """The clients, each of which has private data and a classifier as its teacher."""

    names: tuple[str, ...] | None = Field(
        None, description="Domains to use as clients when partitioning by domain. Defaults to all."
    )
    label_shifts: tuple[int, ...] | None = Field(
        None,
        description="Simulate biased raters of ordered classes: for each client, the number of "
        "classes by which its training labels are moved up (or down, if negative), stopping at the "
        "last (or first) class. Test labels are unchanged.",
    )
    evaluate_student: bool | None = Field(
        None,
        description="Send the first method's student to the clients for federated evaluation. "
        "If unset, only a deployment without a test set does so, where it can.",
    )

    @model_validator(mode="after")
    def _check_label_shifts(self) -> Self:
        if self.label_shifts is not None and len(self.label_shifts) != self.count:
            message = f"$key must have one number for each of {self.count} clients, got $value."
            raise ScenarioError(message, key="label_shifts", value=list(self.label_shifts))
        return self

    @model_validator(mode="after")
    def _check_names(self) -> Self:
        if self.names is not None:
            if self.partition.by != "domain":
                raise ScenarioError("$key only applies to a partition by domain.", key="names")
            if len(set(self.names)) != len(self.names) or len(self.names) != self.count:
                message = (
                    f"$key must list {self.count} distinct names to match `count`, got $value."
                )
                raise ScenarioError(message, key="names", value=list(self.names))
        return self
