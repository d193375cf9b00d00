"""The server side of a run whose algorithm has no global student."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from fedkd._utils.files import write_arrays
from fedkd.app.report.results import SeedResult
from fedkd.errors import ScenarioError
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.run_directory import PRIVATE_LOG
from fedkd.pipeline.queries import draw_queries

from ..outages import failure_reasons
from ..runtime import GridFederation
from ..task import RunContext
from .run import protocol_settings, query_source
from .statistics import StatisticStore


def run_algorithm(context: RunContext) -> SeedResult:
    """Draw any queries, call the server function and save the arrays that it returns.

    Raises:
        QuorumError: If too few clients complete a required step.
        ScenarioError: If the function returns anything else.
    """
    algorithm = context.plan.algorithm
    folder = context.folder
    num_old_events = sum(1 for _ in folder.records("events"))
    generator: Fields = {}
    if algorithm.needs_queries:
        queries = draw_queries(query_source(context), StatisticStore(context))
        generator = protocol_settings(context, queries).generator
    arrays = algorithm.run(GridFederation(context, algorithm, generator))
    if not isinstance(arrays, Mapping) or any(np.asarray(a).dtype == "O" for a in arrays.values()):
        raise ScenarioError(
            "The `run` method of $value must return a dictionary of arrays.",
            key="algorithm.name",
            value=algorithm.name,
            code="invalid_result",
            hint="Return {} if the clients' models are the only result.",
        )
    write_arrays(folder.arrays, {str(name): np.asarray(array) for name, array in arrays.items()})
    # The run can survive a step's exception, but its author must still see it.
    for reason in failure_reasons(folder, num_old_events):
        folder.log(PRIVATE_LOG, {"warning": reason, "code": "failed_request"})
    return SeedResult(folder, context.seed, {algorithm.name: {}})
