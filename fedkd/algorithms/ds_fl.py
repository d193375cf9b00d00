"""DS-FL (Itahara et al., 2021): clients and student learn from a sharpened mean prediction.

The mean prediction of non-IID clients tends to be flat, so the server passes it through a softmax
with a low temperature. The paper calls this entropy reduction aggregation (ERA). The paper also
uses different public samples in each round, for which you can set ``samples_per_round``.

The rounds are in :mod:`.consensus`. ``fedkd check`` lists all deviations from the paper.
"""

from pydantic import Field

from fedkd.algorithms.consensus import ConsensusRounds
from fedkd.methods.spec import MethodSpec, plain_average


class DSFL(ConsensusRounds):
    """Consensus rounds on the sharpened mean of the teachers' probabilities.

    Example:
        >>> DSFL(rounds=10).fixed_method.name
        'sharpened-average'
    """

    name: str = "ds-fl"
    temperature: float = Field(0.1, gt=0, description="Temperature of ERA. Lower is sharper.")

    @property
    def fixed_method(self) -> MethodSpec:
        """The paper's loss, on an unweighted average of the teachers."""
        return plain_average("sharpened-average", temperature=self.temperature)
