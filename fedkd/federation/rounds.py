"""The settings of rounds that the runtime applies: their clients, queries and training."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Self

from pydantic import Field, model_validator

from fedkd._utils.seeds import make_rng
from fedkd.config import BaseConfig, PositiveInt
from fedkd.errors import ScenarioError
from fedkd.pipeline.settings import DEFAULT_NUM_ROUNDS

DEFAULT_PHASE_EPOCHS = 5  # of the digest phase, and of the revisit phase


class BaseRoundsConfig(BaseConfig):
    """Co-distillation: each round, teachers train on their aggregated output and predict again.

    The aggregate sent to clients consists of soft labels for transfer samples or, for topic models,
    the first student's topics. Clients send the same kind of data as in the first round.
    """

    count: PositiveInt = Field(3, description="Number of communication rounds.")
    clients_per_round: Annotated[int, Field(ge=1, strict=True)] | None = Field(
        None,
        description="Number of clients sampled per round. An alternative to `client_fraction`.",
    )
    client_fraction: Annotated[float, Field(gt=0, le=1)] | None = Field(
        None, description="Fraction of clients sampled per round. By default, all participate."
    )
    patience: PositiveInt | None = Field(
        None,
        description="Stop co-distillation after this many rounds without improvement in the "
        "student's log-likelihood on the server's validation set, or in its topic coherence on "
        "the public documents. By default, all rounds run.",
    )

    @model_validator(mode="after")
    def _check_client_sampling(self) -> Self:
        if self.clients_per_round is not None and self.client_fraction is not None:
            message = "$key cannot be combined with `clients_per_round`. Remove one of them."
            raise ScenarioError(message, key="client_fraction", value=self.client_fraction)
        return self

    def should_stop(self, scores: Sequence[float]) -> bool:
        """Return whether the last ``patience`` of the rounds' scores failed to beat the best."""
        best_round = scores.index(max(scores))
        return self.patience is not None and len(scores) - 1 - best_round >= self.patience

    def num_sampled(self, num_clients: int) -> int:
        """Return the number of clients sampled per round."""
        if self.clients_per_round is not None:
            return min(self.clients_per_round, num_clients)
        return max(1, round((self.client_fraction or 1.0) * num_clients))

    def sample_clients(self, names: Sequence[str], seed: int, round_index: int) -> frozenset[str]:
        """Sample the clients of a round, deterministically from the seed and round index."""
        order = make_rng(seed, "", round_index, "participants").permutation(len(names))
        return frozenset(names[index] for index in order[: self.num_sampled(len(names))])


class RoundsConfig(BaseRoundsConfig):
    """The number of rounds, their queries, and the local training between them."""

    count: PositiveInt = Field(
        DEFAULT_NUM_ROUNDS, description="Largest number of rounds in which teachers predict."
    )
    samples_per_round: PositiveInt | None = Field(
        None,
        description="Number of new transfer samples queried in each co-distillation round (DS-FL). "
        "By default, every round uses the whole transfer set.",
    )
    digest_epochs: PositiveInt | None = Field(
        None,
        description="Maximum teacher epochs on aggregated predictions per round (FedMD's digest). "
        f"The default is {DEFAULT_PHASE_EPOCHS}, or as many as make the model's minimum of steps.",
    )
    revisit_epochs: Annotated[int, Field(ge=0)] | None = Field(
        None,
        description="Maximum epochs of training on private data per round (FedMD's revisit phase), "
        "with the same default as `digest_epochs`. With 0 and DP training, later rounds consume "
        "no additional privacy budget.",
    )
    bounded: bool | None = Field(
        None,
        description="Strictly limit each client's influence on each round, which stops "
        "backdoors but slows learning. It is off in simulations by default, and a job with "
        "unmasked rounds that start from the student must state it.",
    )

    @property
    def revisits(self) -> bool:
        """Whether a teacher trains on its private data again after each consensus."""
        return self.revisit_epochs != 0

    @property
    def epochs_per_round(self) -> int:
        """The epochs of the digest and revisit phases together, without any minimum of steps."""
        phases = (self.digest_epochs, self.revisit_epochs)
        return sum(DEFAULT_PHASE_EPOCHS if epochs is None else epochs for epochs in phases)

    @property
    def num_trainings(self) -> int:
        """Number of rounds in which a client trains on its private data."""
        return self.count if self.revisits else 1

    def num_queries(self, num_transfer: int) -> int:
        """Return the number of transfer samples queried per round; all if there is one round."""
        return num_transfer if self.count == 1 else self.samples_per_round or num_transfer

    def get_row_range(self, round_index: int, num_transfer: int) -> tuple[int, int]:
        """Return the (start, stop) range of the shuffled transfer set for a zero-based round."""
        if self.samples_per_round is None:
            return 0, num_transfer
        return round_index * self.samples_per_round, (round_index + 1) * self.samples_per_round
