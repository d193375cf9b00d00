"""Classification metrics and their confidence intervals.

Start at :mod:`.scores`, which scores predictions on a test set. :mod:`.additive` computes metrics
from sums, for test data that stays at the clients. Intervals come from :mod:`.bootstrap` for one
seed, and from :mod:`.intervals` for several.

To add a metric of classifiers:

1. Compute it in :func:`.scores.compute_scores`, as a new field of :class:`.scores.Scores`. That
   puts it into ``result.json``.
2. Give it a title and a direction in ``METRIC_SPECS`` of :mod:`fedkd.app.report.summary`. That puts
   it into the report and ``result.metrics``, and lets a scenario list it in ``metrics``.
3. Compute it again from weighted samples in :meth:`.bootstrap.BayesianBootstrap.replicate`, which
   gives it a confidence interval. ``tests/metrics/test_bootstrap.py`` checks that both agree.
4. Add its value for a perfect classifier to ``tests/metrics/test_metric_laws.py``.
5. If sums over samples determine it, also compute it in :func:`.additive.scores_from_sums`, and
   list it in ``_COLUMNS`` of :mod:`fedkd.app.report.federated_scores`. Otherwise, it is missing
   where the test data stays at the clients, as in a deployment. No test demands this step.
6. Run ``python -m tests.app.report.stored_run``, which updates the results that tests report on.
"""

from fedkd.metrics.risk import RiskScores, compute_risk_scores
from fedkd.metrics.semantics import semantic_distance

__all__ = ["RiskScores", "compute_risk_scores", "semantic_distance"]
