"""FedMD (Li and Wang, 2019): clients learn from the mean of their logits on public samples.

In each round, a client trains on that mean, the *consensus*, and then on its private data again.
The paper calls these phases digest and revisit, and its result is the clients' models. Here, a
student on the server also learns to match the consensus.

The rounds are in :mod:`.consensus`. ``fedkd check`` lists all deviations from the paper.
"""

from fedkd.algorithms.consensus import ConsensusRounds
from fedkd.methods.spec import MethodSpec, plain_average


class FedMD(ConsensusRounds):
    """Consensus rounds on the mean of the teachers' logits, which a student matches.

    Example:
        >>> FedMD(rounds=10).fixed_method.name
        'logit-matching'
    """

    name: str = "fedmd"

    @property
    def fixed_method(self) -> MethodSpec:
        """The paper's loss, on an unweighted average of the teachers."""
        return plain_average("logit-matching")
