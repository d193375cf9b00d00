"""How often the clients' teachers are trained and queried, which decides their privacy cost.

Between two rounds, a teacher can train on the server's soft labels and then on its private data
again. FedMD (Li and Wang, 2019) calls these phases *digest* and *revisit*.
"""

from dataclasses import dataclass

DEFAULT_PHASE_EPOCHS = 5  # of the digest phase, and of the revisit phase


@dataclass(frozen=True)
class TeacherRounds:
    """The rounds in which teachers predict, with the training between them.

    Most algorithms train each teacher once, which is the default. Under DP, a client divides its
    budget by these numbers, and refuses to train in any further round.

    Attributes:
        count: The number of rounds. Each has its own teachers and its own students.
        samples_per_round: The number of new queries in each round, or None to reuse all of them.
        digest_epochs: The epochs that a teacher trains on the server's soft labels between rounds.
        revisit_epochs: The epochs that it then trains on its private data. For both phases, None
            stands for five epochs, or as many as make a deep model's minimum of steps.

    Example:
        >>> TeacherRounds(count=3, samples_per_round=10).queries(2, num_transfer=50)
        range(20, 30)
    """

    count: int = 1
    samples_per_round: int | None = None
    digest_epochs: int | None = None
    revisit_epochs: int | None = None

    @property
    def revisits(self) -> bool:
        """Whether a teacher trains on its private data again after the server's soft labels."""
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
        """Return how many of ``num_transfer`` samples are queried in each round."""
        return self.samples_per_round or num_transfer

    def queries(self, index: int, num_transfer: int) -> range:
        """Return the rows of the shuffled transfer set that a round's teachers predict.

        Args:
            index: The round, counted from 0.
            num_transfer: The size of the transfer set.
        """
        if self.samples_per_round is None:
            return range(num_transfer)
        return range(index * self.samples_per_round, (index + 1) * self.samples_per_round)
