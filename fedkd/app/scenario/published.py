"""How the algorithms that are named after papers deviate from them."""

from collections.abc import Iterator

from fedkd.errors import Notice
from fedkd.federation.plan import Plan
from fedkd.methods import parse_methods
from fedkd.methods.spec import PLAIN_AVERAGE

PAPERS = {
    "fedmd": "Li and Wang (2019)",
    "ds-fl": "Itahara et al. (2021)",
}


def describe_deviations(plan: Plan) -> Iterator[Notice]:
    """Say how an algorithm that is named after a paper departs from it under this plan."""
    algorithm = plan.algorithm
    if algorithm.name not in PAPERS:
        return
    if found := dict(_deviations(algorithm.name, plan)):
        paper = PAPERS[algorithm.name]
        text = f"{algorithm.key} deviates from {paper}: {'; '.join(found.values())}."
        yield Notice(text, code="paper_deviations", method=algorithm.key, deviations=list(found))


def _deviations(name: str, plan: Plan) -> Iterator[tuple[str, str]]:
    """Yield the subject and the description of each deviation."""
    (method,) = parse_methods(plan.method)
    if not plan.has_teachers:
        yield "teachers", "no teachers are trained, so only the student's loss is the paper's"
        return
    if plan.teacher_rounds.count == 1:
        yield "protocol", "there is one round, so the clients never learn from each other"
    elif name == "fedmd":
        yield "digest", "clients learn the consensus by cross-entropy, not by matching its logits"
    if plan.teacher_rounds.count > 1 and plan.teacher_rounds.samples_per_round is None:
        yield "subsets", "every round uses all queries (see `algorithm.samples_per_round`)"
    if name == "fedmd":
        yield "student", "the server also trains a student, which the paper does not have"
        if not (plan.server and plan.server.pretrain_teachers):
            yield "pretraining", "teachers are not pretrained (see `server.pretrain_teachers`)"
    if plan.sampling:
        yield "queries", "the queries are generated, instead of a public dataset"
    aggregation = plan.aggregation.for_method(method.aggregation)
    is_plain = aggregation.model_dump(exclude_defaults=True) == PLAIN_AVERAGE
    if method.weights != "uniform" or not is_plain:
        yield "weights", "the teachers are weighted or corrected, not plainly averaged"
