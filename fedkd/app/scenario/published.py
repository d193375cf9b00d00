"""The protocols of the methods that are named after federated algorithms, and our deviations."""

from __future__ import annotations

from collections.abc import Iterator

from fedkd.algorithms.consensus import ConsensusRounds
from fedkd.errors import Notice
from fedkd.federation.plan import Plan
from fedkd.methods import Method, parse_methods

PAPERS = {
    "fedmd": "Li and Wang (2019)",
    "feddf": "Lin et al. (2020)",
    "ds-fl": "Itahara et al. (2021)",
}
PLAIN_AVERAGE = {"instance_weights": "none", "prior_correction": "none"}


def describe_deviations(plan: Plan) -> Iterator[Notice]:
    """Say how each method that is named after a paper departs from it under this plan."""
    for method in parse_methods(plan.method):
        found = dict(_deviations(method, plan)) if method.name in PAPERS else {}
        if found:
            text = f"{method.key} deviates from {PAPERS[method.name]}: {'; '.join(found.values())}."
            yield Notice(text, code="paper_deviations", method=method.key, deviations=list(found))


def _deviations(method: Method, plan: Plan) -> Iterator[tuple[str, str]]:
    """Yield the subject and the description of each deviation."""
    if not plan.has_teachers:
        yield "teachers", "no teachers are trained, so only the student's loss is the paper's"
        return
    if not isinstance(plan.algorithm, ConsensusRounds):
        yield "protocol", f"the protocol is {plan.algorithm.name!r}, not the paper's rounds"
    elif method.name == "feddf":
        yield "broadcast", "clients learn the ensemble's soft labels instead of loading the student"
    elif method.name == "fedmd":
        yield "digest", "clients learn the consensus by cross-entropy, not by matching its logits"
    if method.name == "feddf":
        yield "start", "weights stay private, so the student does not start from their average"
    elif plan.rounds.count > 1 and plan.rounds.samples_per_round is None:
        yield "subsets", "every round uses all queries (see `rounds.samples_per_round`)"
    if method.name == "fedmd":
        yield "student", "the score is that of a student on the server, not of the clients' models"
        if not (plan.server and plan.server.pretrain_teachers):
            yield "pretraining", "teachers are not pretrained (see `server.pretrain_teachers`)"
    if plan.sampling:
        yield "queries", "the queries are generated, instead of a public dataset"
    aggregation = plan.aggregation.for_method(method.aggregation)
    is_plain = aggregation.model_dump(exclude_defaults=True) == PLAIN_AVERAGE
    if method.weights != "uniform" or not is_plain:
        yield "weights", "the teachers are weighted or corrected, not plainly averaged"
