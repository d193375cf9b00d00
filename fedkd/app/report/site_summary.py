"""Aggregate the per-site comparisons of a run over seeds, and judge what each site gains."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from statistics import fmean, stdev
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from fedkd.metrics.intervals import NORMAL_QUANTILE, Interval
from fedkd.metrics.scores import REGRESSION_METRICS
from fedkd.metrics.site_scores import OWN, PERSONALIZED, STUDENT, CountError

if TYPE_CHECKING:
    import pandas as pd

MODELS = {OWN: "Own model", STUDENT: "Student", PERSONALIZED: "Personalized"}
LOWER_IS_BETTER = ("brier", *REGRESSION_METRICS)
FALSE_ALARM_RATE = 0.05  # of calling any site miscalibrated
CHANCE_AUROC = 0.5
MAX_OWN_SHARE = 0.85  # of all samples in an average site's classes, if the sites' classes differ
_GAIN_COLUMNS = {PERSONALIZED: "gain", STUDENT: "student_gain"}
_TIE = 5e-5  # a gain that would be displayed as zero

Verdict = Literal["gains", "unclear", "no change", "loses", "not estimable"]
Intervals = Mapping[str, Mapping[str, Interval]]


@dataclass(frozen=True)
class SiteRow:
    """One site's results, or their mean over sites. Metrics that are not estimable are absent.

    Attributes:
        name: Name of the site.
        num_samples: Size of its test set.
        scores: Means over seeds by model and metric, with their 95% half-widths if known.
        gains: The same for paired improvements over the site's own model, positive if better.
        weight: Mean weight of its own model, or None if it has too few samples to personalize.
        limitation: Why the gains are not estimable, or "".
        count_errors: Each model's least plausible class count, in the first seed.
        clear_losses: The metrics in which it clearly loses there, though by an unknown amount.
        own_model: The models that validation chose as its own in any seed or fold, or "".
    """

    name: str
    num_samples: float
    scores: Intervals
    gains: Intervals
    weight: float | None = None
    limitation: str = ""
    count_errors: Mapping[str, CountError | None] = field(default_factory=dict)
    clear_losses: Mapping[str, Sequence[str]] = field(default_factory=dict)
    own_model: str = ""

    def score(self, model: str, metric: str) -> Interval | None:
        """Return a model's metric, if it is estimable."""
        return self.scores.get(model, {}).get(metric)

    def gain(self, model: str, metric: str) -> Interval | None:
        """Return a model's improvement over the site's own model, if it is estimable."""
        return self.gains.get(model, {}).get(metric)

    def verdict(self, model: str, metric: str) -> Verdict:
        """Judge a gain. It is "unclear" if its interval spans zero, whichever sign it has."""
        gain = self.gain(model, metric)
        if gain is None:
            return "loses" if metric in self.clear_losses.get(model, ()) else "not estimable"
        if abs(gain.mean) > max(gain.half_width or 0.0, _TIE):
            return "gains" if gain.mean > 0 else "loses"
        return "unclear" if (gain.half_width or 0.0) > _TIE else "no change"

    def may_rank_at_chance(self, model: str) -> bool:
        """Whether a model's AUROC has an interval that does not lie above 0.5."""
        auroc = self.score(model, "auroc")
        return auroc is not None and auroc.mean - (auroc.half_width or 0.0) <= CHANCE_AUROC


class OwnClasses(NamedTuple):
    """The number of classes at an average site, and their share of all sites' samples."""

    number: float
    share: float


@dataclass(frozen=True)
class SiteSummary:
    """The comparison on all sites.

    Attributes:
        rows: One row per site.
        method: The method of the student.
        event: Name of the positive class, or None unless there are two classes.
        is_continuous: Whether the classes are bins of a continuous target.
        class_names: The classes, in index order.
        small_sites: One row for the joint test set of the sites whose own gains are not estimable.
        num_small_sites: The number of sites for which that row stands.
        own_classes: What an average site has, or None unless it lacks common classes.
    """

    rows: tuple[SiteRow, ...]
    method: str
    event: str | None
    is_continuous: bool = False
    class_names: Sequence[str] = ()
    small_sites: SiteRow | None = None
    num_small_sites: int = 0
    own_classes: OwnClasses | None = None

    @property
    def metric(self) -> str:
        """The metric that decides whether a site gains."""
        if self.is_continuous:
            return "mae"
        return "accuracy" if self.event is None else "brier"

    @property
    def columns(self) -> tuple[str, str]:
        """The two metrics to show first, ending with :attr:`metric`."""
        if self.is_continuous:
            return ("rmse", self.metric)
        return ("brier" if self.event is None else "auroc", self.metric)

    @property
    def mean(self) -> SiteRow:
        """The mean over the sites with an estimable gain, alone or together. Each counts once."""
        rows, weights = self._averaged
        scores = _mean_over_sites([row.scores for row in rows], weights)
        gains = _mean_over_sites([row.gains for row in rows], weights)
        count = self.num_averaged
        name = "mean" if count == len(self.rows) else f"mean of {count}"
        return SiteRow(name, sum(row.num_samples for row in rows) / (count or 1), scores, gains)

    @property
    def num_averaged(self) -> int:
        """The number of sites that :attr:`mean` covers."""
        return sum(self._averaged[1])

    @property
    def _averaged(self) -> tuple[list[SiteRow], list[int]]:
        """The rows with an estimable gain, and the number of sites for which each stands."""
        rows = [row for row in self.rows if row.gain(STUDENT, self.metric)]
        weights = [1] * len(rows)
        small = self.small_sites
        if small and self.num_small_sites and small.gain(STUDENT, self.metric):
            return [*rows, small], [*weights, self.num_small_sites]
        return rows, weights

    def names(self, model: str, *verdicts: Verdict) -> list[str]:
        """Return the sites at which a model has one of these verdicts."""
        return [row.name for row in self.rows if row.verdict(model, self.metric) in verdicts]

    def miscalibrated(self, model: str) -> dict[str, CountError]:
        """Return the sites at which a model expects clearly too many or too few of some class."""
        return significant_errors({row.name: row.count_errors.get(model) for row in self.rows})


def significant_errors(errors: Mapping[str, CountError | None]) -> dict[str, CountError]:
    """Return the errors that are beyond chance among this many sites, the clearest first."""
    found = [
        (site, error)
        for site, error in errors.items()
        if error and error["p_value"] * len(errors) < FALSE_ALARM_RATE
    ]
    return dict(sorted(found, key=lambda item: item[1]["p_value"]))


def summarize_sites(
    seeds: Sequence[Mapping[str, Any]],
    class_names: Sequence[str],
    label_counts: Sequence[Sequence[int]] = (),
) -> SiteSummary | None:
    """Aggregate the ``sites`` of each seed's result, or return None if no seed has any.

    ``label_counts`` has each site's number of samples in each class, if those are known.
    """
    seeds = [seed for seed in seeds if seed]
    if not seeds:
        return None
    names = dict.fromkeys(name for seed in seeds for name in seed["clients"])
    rows = tuple(
        _site_row(name, [seed["clients"][name] for seed in seeds if name in seed["clients"]])
        for name in names
    )
    is_continuous = any(row.score(STUDENT, "mae") for row in rows)
    is_binary = len(class_names) == 2 and not is_continuous
    event = class_names[seeds[0]["positive"]] if is_binary else None
    summary = SiteSummary(rows, seeds[0].get("method", ""), event, is_continuous, class_names)
    summary = replace(summary, own_classes=_own_classes(label_counts))
    joint = [seed["small_sites"] for seed in seeds if "small_sites" in seed]
    if not joint:
        return summary
    small = {name for seed in joint for name in seed["names"]}
    count = sum(row.name in small for row in rows if row.limitation)
    return replace(summary, small_sites=_site_row("small sites", joint), num_small_sites=count)


def _own_classes(label_counts: Sequence[Sequence[int]]) -> OwnClasses | None:
    totals = list(map(sum, zip(*label_counts, strict=True)))
    if not sum(totals):
        return None
    known = [list(compress(totals, counts)) for counts in label_counts]
    own = OwnClasses(fmean(map(len, known)), fmean(map(sum, known)) / sum(totals))
    return own if own.share <= MAX_OWN_SHARE else None


def sites_frame(sites: SiteSummary | None) -> pd.DataFrame:
    """Tabulate the deciding metric, with one row per site. ``RunResults.sites`` has the columns."""
    import pandas as pd  # noqa: PLC0415  # slow to import

    gains = [f"{name}{end}" for name in _GAIN_COLUMNS.values() for end in ("", "_low", "_high")]
    columns = ["site", "num_test_samples", "metric", *MODELS, *gains, "note"]
    records = [_site_record(row, sites.metric) for row in sites.rows] if sites else []
    return pd.DataFrame(records, columns=columns).set_index("site")


def _site_record(row: SiteRow, metric: str) -> dict[str, str | float]:
    record: dict[str, str | float] = {
        "site": row.name,
        "num_test_samples": round(row.num_samples),
        "metric": metric,
        "note": row.limitation,
    }
    for model in MODELS:
        if score := row.score(model, metric):
            record[model] = score.mean
    for model, name in _GAIN_COLUMNS.items():
        if gain := row.gain(model, metric):
            record[name] = gain.mean
            record[f"{name}_low"], record[f"{name}_high"] = gain.bounds or (math.nan, math.nan)
    return record


def _site_row(name: str, seeds: Sequence[Mapping[str, Any]]) -> SiteRow:
    """Average the seeds with intervals if they are at least half of all, and else the others."""
    usable = [seed for seed in seeds if not seed["limitation"]]
    limitation = ""
    if 2 * len(usable) < len(seeds):
        limitation = next(seed["limitation"] for seed in seeds if seed["limitation"])
        usable = [seed for seed in seeds if seed["scores"]]
    scores: dict[str, dict[str, Interval]] = {}
    gains: dict[str, dict[str, Interval]] = {}
    for model, metric in _shared_keys([seed["scores"] for seed in usable]):
        values = [seed["scores"][model][metric] for seed in usable]
        errors = [] if limitation else [seed["errors"][model][metric] for seed in usable]
        scores.setdefault(model, {})[metric] = _over_seeds(values, errors)
    for model, metric in _shared_keys([seed["paired_errors"] for seed in usable]):
        sign = -1 if metric in LOWER_IS_BETTER else 1
        values = [sign * (s["scores"][model][metric] - s["scores"][OWN][metric]) for s in usable]
        errors = [seed["paired_errors"][model][metric] for seed in usable]
        gains.setdefault(model, {})[metric] = _over_seeds(values, errors)
    weights = [seed["weight"] for seed in seeds if seed["weight"] is not None]
    return SiteRow(
        name=name,
        num_samples=fmean(seed["num_samples"] for seed in seeds),
        scores=scores,
        gains=gains,
        weight=fmean(weights) if weights else None,
        limitation=limitation or ("" if gains else "no own model"),
        count_errors=seeds[0].get("count_errors", {}),
        clear_losses=seeds[0].get("clear_losses", {}),
        own_model=" or ".join(sorted({m for seed in seeds for m in seed.get("own_models", ())})),
    )


def _over_seeds(values: Sequence[float], errors: Sequence[float]) -> Interval:
    """Average over seeds. They share test samples, so they do not narrow the test-set interval."""
    if not errors:
        return Interval(fmean(values), None, len(values))
    between = NORMAL_QUANTILE * stdev(values) / math.sqrt(len(values)) if len(values) > 1 else 0.0
    return Interval(fmean(values), max(fmean(errors), between), len(values))


def _mean_over_sites(sites: Sequence[Intervals], weights: Sequence[int]) -> Intervals:
    """Average over sites, whose test sets are independent."""
    means: dict[str, dict[str, Interval]] = {}
    for model, metric in _shared_keys(sites):
        intervals = [site[model][metric] for site in sites]
        errors = (w * (each.half_width or 0.0) for w, each in zip(weights, intervals, strict=True))
        error = math.hypot(*errors) / sum(weights)
        mean = fmean((interval.mean for interval in intervals), weights)
        means.setdefault(model, {})[metric] = Interval(mean, error, intervals[0].num_seeds)
    return means


def _shared_keys(tables: Sequence[Mapping[str, Mapping[str, Any]]]) -> list[tuple[str, str]]:
    """Return the (model, metric) pairs that all tables have."""
    keys = [(model, metric) for table in tables[:1] for model in table for metric in table[model]]
    return [key for key in keys if all(key[1] in table.get(key[0], ()) for table in tables)]
