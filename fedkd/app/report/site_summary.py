"""Aggregate the per-site comparisons of a run over seeds, and judge what each site gains."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import fmean, stdev
from typing import TYPE_CHECKING, Any, Literal

from fedkd.metrics.intervals import NORMAL_QUANTILE, Interval
from fedkd.metrics.scores import REGRESSION_METRICS
from fedkd.metrics.site_scores import OWN, PERSONALIZED, RESTRICTED, STUDENT, CountError

if TYPE_CHECKING:
    import pandas as pd

MODELS = {OWN: "Own model", STUDENT: "Student", PERSONALIZED: "Personalized"}
LOWER_IS_BETTER = ("brier", *REGRESSION_METRICS)
FALSE_ALARM_RATE = 0.05  # of calling any site miscalibrated
CHANCE_AUROC = 0.5
# Classes differ if the average site, or any one, lacks this fraction of the classes or samples.
MIN_MEAN_MISSING = 0.15
MIN_MISSING = 0.3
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
        num_classes: The number of classes that the row is about, if it is about certain ones.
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
    num_classes: float = 0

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
        all_classes: If the sites' classes differ, their accuracies on the test data of all sites.
        new_classes: Likewise, on the samples of the classes that each site lacks.
        shares_samples: Whether all rows are on the same samples, so their errors do not cancel.
    """

    rows: tuple[SiteRow, ...]
    method: str
    event: str | None
    is_continuous: bool = False
    class_names: Sequence[str] = ()
    small_sites: SiteRow | None = None
    num_small_sites: int = 0
    all_classes: SiteSummary | None = None
    new_classes: SiteSummary | None = None
    shares_samples: bool = False

    @property
    def rival(self) -> str:
        """The model to compare with a site's own on its test data, like with like."""
        return RESTRICTED if self.all_classes else STUDENT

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
        average = partial(_mean_over_sites, weights=weights, shares_samples=self.shares_samples)
        scores = average([row.scores for row in rows])
        gains = average([row.gains for row in rows])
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
    seeds: Sequence[Mapping[str, Any]], class_names: Sequence[str]
) -> SiteSummary | None:
    """Aggregate the ``sites`` of each seed's result, or return None if no seed has any."""
    seeds = [seed for seed in seeds if seed]
    if not seeds:
        return None
    rows = _site_rows(seeds, "clients")
    is_continuous = any(row.score(STUDENT, "mae") for row in rows)
    is_binary = len(class_names) == 2 and not is_continuous
    event = class_names[seeds[0]["positive"]] if is_binary else None
    summary = SiteSummary(rows, seeds[0].get("method", ""), event, is_continuous, class_names)
    every, new = (
        replace(summary, rows=_site_rows(seeds, key), shares_samples=True)
        for key in ("all_classes", "new_classes")
    )
    if _classes_differ(every, new):
        summary = replace(summary, all_classes=every, new_classes=new)
    joint = [seed["small_sites"] for seed in seeds if "small_sites" in seed]
    if not joint:
        return summary
    small = {name for seed in joint for name in seed["names"]}
    count = sum(row.name in small for row in rows if row.limitation)
    return replace(summary, small_sites=_site_row("small sites", joint), num_small_sites=count)


def _site_rows(seeds: Sequence[Mapping[str, Any]], key: str) -> tuple[SiteRow, ...]:
    tables = [seed.get(key, {}) for seed in seeds]
    names = dict.fromkeys(name for table in tables for name in table)
    return tuple(_site_row(n, [table[n] for table in tables if n in table]) for n in names)


def _classes_differ(every: SiteSummary, new: SiteSummary) -> bool:
    """Whether the sites lack more than a few rare classes, which could be chance."""
    missing = [
        max(part.num_classes / whole.num_classes, part.num_samples / (whole.num_samples or 1))
        for whole, part in zip(every.rows, new.rows, strict=True)
    ]
    return bool(missing) and (fmean(missing) >= MIN_MEAN_MISSING or max(missing) >= MIN_MISSING)


def sites_frame(sites: SiteSummary | None) -> pd.DataFrame:
    """Tabulate the deciding metric, with one row per site. ``RunResults.sites`` has the columns."""
    import pandas as pd  # noqa: PLC0415  # slow to import

    gains = [f"{name}{end}" for name in _GAIN_COLUMNS.values() for end in ("", "_low", "_high")]
    columns = ["site", "num_test_samples", "metric", *MODELS, *gains, "note"]
    records = [_site_record(row, sites.metric) for row in sites.rows] if sites else []
    frame = pd.DataFrame(records, columns=columns).set_index("site")
    if sites and sites.all_classes and sites.new_classes:
        added = {RESTRICTED: (sites, RESTRICTED)}
        for prefix, part in (("all", sites.all_classes), ("new", sites.new_classes)):
            added |= {f"{prefix}_{model}": (part, model) for model in MODELS}
        for name, (part, model) in added.items():
            scores = {row.name: row.score(model, "accuracy") for row in part.rows}
            frame[name] = pd.Series({site: s.mean for site, s in scores.items() if s}, dtype=float)
    return frame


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
    for table in (scores, gains):
        if STUDENT in table:  # A site with all classes has nothing to restrict.
            table.setdefault(RESTRICTED, table[STUDENT])
    losses = dict(seeds[0].get("clear_losses", {}))
    losses.setdefault(RESTRICTED, losses.get(STUDENT, ()))
    weights = [seed["weight"] for seed in seeds if seed.get("weight") is not None]
    return SiteRow(
        name=name,
        num_samples=fmean(seed["num_samples"] for seed in seeds),
        scores=scores,
        gains=gains,
        weight=fmean(weights) if weights else None,
        limitation=limitation or ("" if gains else "no own model"),
        count_errors=seeds[0].get("count_errors", {}),
        clear_losses=losses,
        num_classes=fmean(seed.get("num_classes", 0) for seed in seeds),
        own_model=" or ".join(sorted({m for seed in seeds for m in seed.get("own_models", ())})),
    )


def _over_seeds(values: Sequence[float], errors: Sequence[float]) -> Interval:
    """Average over seeds. They share test samples, so they do not narrow the test-set interval."""
    if not errors:
        return Interval(fmean(values), None, len(values))
    between = NORMAL_QUANTILE * stdev(values) / math.sqrt(len(values)) if len(values) > 1 else 0.0
    return Interval(fmean(values), max(fmean(errors), between), len(values))


def _mean_over_sites(
    sites: Sequence[Intervals], weights: Sequence[int], *, shares_samples: bool
) -> Intervals:
    """Average over sites. Their errors are independent, unless they share their test samples."""
    means: dict[str, dict[str, Interval]] = {}
    for model, metric in _shared_keys(sites):
        intervals = [site[model][metric] for site in sites]
        errors = (w * (each.half_width or 0.0) for w, each in zip(weights, intervals, strict=True))
        error = (sum(errors) if shares_samples else math.hypot(*errors)) / sum(weights)
        mean = fmean((interval.mean for interval in intervals), weights)
        means.setdefault(model, {})[metric] = Interval(mean, error, intervals[0].num_seeds)
    return means


def _shared_keys(tables: Sequence[Mapping[str, Mapping[str, Any]]]) -> list[tuple[str, str]]:
    """Return the (model, metric) pairs that all tables have."""
    keys = [(model, metric) for table in tables[:1] for model in table for metric in table[model]]
    return [key for key in keys if all(key[1] in table.get(key[0], ()) for table in tables)]
