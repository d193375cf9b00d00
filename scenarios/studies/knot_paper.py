"""A plugin of compare-algorithms.toml: KNOT as in its paper (Bhardwaj et al., 2022).

All algorithms of a scenario share its ``[[method]]`` tables. This one prescribes its own method, so
that the row ``anchored`` can keep fedkd's defaults in the same table.
"""

from typing import Literal

from fedkd.algorithms.one_shot import OneShot
from fedkd.methods.spec import MethodSpec


class KNOTPaper(OneShot):
    """One round, with the paper's confidence weights and its sum of transport costs."""

    name: Literal["knot-paper"] = "knot-paper"

    @property
    def fixed_method(self) -> MethodSpec:
        """The paper's loss, without fedkd's open-set weights and prior correction."""
        aggregation = {"instance_weights": "none", "prior_correction": "none"}
        return MethodSpec(name="knot", objective="sum", weights="bias", aggregation=aggregation)
