"""The server side of a run whose algorithm has no global student."""

from __future__ import annotations

from fedkd.app.report.results import SeedResult
from fedkd.federation.protocol.fields import Fields

from ..runtime import GridFederation
from ..task import RunContext
from .custom import run_custom
from .run import protocol_settings, query_source
from .statistics import StatisticStore


def run_algorithm(context: RunContext) -> SeedResult:
    """Draw any queries, and call the server function."""
    algorithm = context.plan.algorithm
    generator: Fields = {}
    if algorithm.needs_queries:
        queries = StatisticStore(context).draw_queries(query_source(context))
        generator = protocol_settings(context, queries).generator
    run_custom(context, GridFederation(context, algorithm, generator))
    return SeedResult(context.folder, context.seed, {algorithm.name: {}})
