"""FedDF (Lin et al., 2020): the server distills the mean of the clients' logits in each round.

The paper's clients send their weights and load the student. Here, weights stay private, so the
clients send predictions and learn the ensemble's soft labels instead.
``fedkd check`` lists all deviations from the paper.
"""

from __future__ import annotations

from pydantic import Field

from fedkd.algorithms.consensus import ConsensusRounds
from fedkd.methods.spec import MethodSpec, plain_average


class FedDF(ConsensusRounds):
    """Consensus rounds that distill the softmax of the teachers' mean logits.

    Example:
        >>> FedDF(rounds=10).fixed_method.name
        'logit-average'
    """

    name: str = "feddf"
    temperature: float = Field(1.0, gt=0, description="Softmax temperature for distillation.")

    @property
    def fixed_method(self) -> MethodSpec:
        """The paper's loss, on an unweighted average of the teachers."""
        return plain_average("logit-average", temperature=self.temperature)
