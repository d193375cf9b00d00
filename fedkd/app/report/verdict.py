"""The answer to "should my site join?", which all outputs of a run and of a site share."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import fmean

from fedkd.app.report.site_summary import SiteSummary
from fedkd.app.report.sites_text import SITE_SPECS, describe_chance, format_gain, format_score
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice
from fedkd.metrics.site_scores import OWN, RESTRICTED, STUDENT, UNFAIR_TEST_SET, UNSCORED_TEACHER
from fedkd.results.formatting import format_interval, format_number, join_words

NO_FAIR_SCORE = "The test data cannot tell how good the student is, or whether joining pays."
BOUND_CAPTION = "These figures are upper bounds on the quality, not fair scores."


def site_headline(sites: SiteSummary) -> tuple[str, ...]:
    """Return the sentences of the verdict on the shared student, the main one first.

    A site's own test data lack the classes that it has joined for. So if classes differ, the
    verdict opens with all classes, and then gives the new and the own ones apart.
    """
    every, new = sites.all_classes, sites.new_classes
    is_bound = all(row.limitation == UNFAIR_TEST_SET for row in sites.rows)
    if every is None or new is None or is_bound:
        return (_describe_gain(sites), *_describe_unscored(sites))
    if any(row.num_samples for row in new.rows):
        opening: list[str] = [_describe_all_classes(every), *_describe_new_classes(new)]
    else:
        count = round(fmean(row.num_classes for row in new.rows))
        opening = [
            f"Of the student’s {len(sites.class_names)} classes, {count} "
            f"{'is' if count == 1 else 'are'} new to {_subject(sites)}, but the test data have no "
            "sample of those."
        ]
    return (*opening, *_describe_own_classes(sites), *_describe_unscored(sites))


def main_sentences(verdict: Sequence[str]) -> list[str]:
    """Shorten a verdict to its first sentence, and any other that tells of a clear loss."""

    def has_loss(text: str) -> bool:
        details = text.details if isinstance(text, Notice) else {}
        return bool(details.get("losing") or details.get("verdict") == "loses")

    return [*verdict[:1], *filter(has_loss, verdict[1:])]


def _describe_gain(sites: SiteSummary) -> Notice:
    """Give the mean gain on the sites' own test data, and name those that do better alone."""
    gain = sites.mean.gain(STUDENT, sites.metric)
    losing = sites.names(STUDENT, "loses")
    losses = _name_losers(sites, STUDENT, "and" if gain and gain.mean < 0 else "but")
    if gain is None:
        text = f"{_describe_student(sites)}{_explain_no_gain(sites)}{losses}."
        return Notice(text, code="site_gain", gain=None, losing=losing)
    verdict: str = sites.mean.verdict(STUDENT, sites.metric)
    if verdict == "gains" and any(describe_chance(sites, STUDENT)):
        verdict = "doubtful"
    caveat = {
        "unclear": ", so the data cannot tell whether joining pays",
        "doubtful": ", perhaps only by predicting the base rate",
    }.get(verdict, "")
    has_several = len(sites.rows) > 1
    if has_several and verdict == "gains" and not sites.names(STUDENT, "loses", "not estimable"):
        losses = ", and no site clearly loses"
    spec = SITE_SPECS[sites.metric]
    amount = format_interval(replace(gain, mean=abs(gain.mean)), spec.decimals)
    change = "worsens" if gain.mean < 0 else "improves"
    opening = f"On average{_scope(sites)}, joining" if has_several else "Joining"
    text = f"{opening} {change} {_subject(sites)}’s {spec.noun} by {amount}{caveat}{losses}."
    return Notice(text, code="site_gain", gain=gain.mean, losing=losing, verdict=verdict)


def _describe_all_classes(every: SiteSummary) -> Notice:
    """Compare the sites' own models with the student on the samples of all classes."""
    mean = every.mean
    gain = mean.gain(STUDENT, "accuracy")
    count = round(every.rows[0].num_classes)
    classes = f"all {count} {'fine ' * (count < len(every.class_names))}classes"
    if gain is None:
        text = f"{_describe_student(every, f' on {classes}')}{_explain_no_gain(every)}."
        return Notice(text, code="site_gain", gain=None, losing=[])
    verdict = mean.verdict(STUDENT, "accuracy")
    caveat = ", which may be chance" if verdict == "unclear" else ""
    losses = _name_losers(every, STUDENT, "and" if gain.mean < 0 else "but")
    if len(every.names(STUDENT, "gains")) == len(every.rows) > 1:
        losses = ", and every site gains"
    change, amount = "lowers" if gain.mean < 0 else "raises", _from_to(every)
    own, student = _format_accuracies(every)
    if own == student:
        change, amount, caveat = "leaves", f"at {own}", ""
    text = (
        f"On {classes}, joining {change} {_subject(every)}’s accuracy "
        f"{amount}{_scope(every, ' on average')}{caveat}{losses}."
    )
    losing = every.names(STUDENT, "loses")
    return Notice(text, code="site_gain", gain=gain.mean, losing=losing, verdict=verdict)


def _describe_new_classes(new: SiteSummary) -> Iterator[Notice]:
    """Give the student's accuracy on the classes that a site's own model cannot answer."""
    if new.mean.gains:
        score = new.mean.score(STUDENT, "accuracy")
        accuracies = [score.mean] if score else []
    else:
        accuracies = [s.mean for row in new.rows if (s := row.score(STUDENT, "accuracy"))]
    if accuracies:
        accuracy = fmean(accuracies)
        text = (
            f"On the classes that are new to {_subject(new)}, the student’s accuracy is "
            f"{format_number(accuracy)}."
        )
        yield Notice(text, code="new_classes", accuracy=accuracy)


def _describe_own_classes(sites: SiteSummary) -> Iterator[Notice]:
    """Compare on the sites' own test data, where the own model has fewer answers to choose from."""
    mean = sites.mean
    gain = mean.gain(RESTRICTED, "accuracy")
    losses = _name_losers(sites, RESTRICTED, "and" if gain and gain.mean < 0 else "but")
    opening = f"On {_subject(sites)}’s own classes"
    losing = sites.names(RESTRICTED, "loses")
    if gain is None:
        reasons = _join_limitations(sites)
        text = f"{opening}, the gain is not estimable ({reasons}){losses}."
        if reasons != UNSCORED_TEACHER:
            yield Notice(text, code="own_classes", gain=None, losing=losing)
        return
    verdict = mean.verdict(RESTRICTED, "accuracy")
    restricted = format_score(mean, RESTRICTED, "accuracy")
    outcome = {"gains": "a clear gain", "loses": "a clear loss"}.get(verdict, "no clear difference")
    text = (
        f"{opening}, accuracy goes {_from_to(sites)}{_scope(sites, ' on average')}. Restricted to "
        f"them, as the site’s model is, the student has {restricted}"
        f": {outcome} ({format_gain(mean, RESTRICTED, 'accuracy')}){losses}."
    )
    yield Notice(text, code="own_classes", gain=gain.mean, losing=losing, verdict=verdict)


def _describe_unscored(sites: SiteSummary) -> Iterator[Notice]:
    if names := [row.name for row in sites.rows if row.limitation == UNSCORED_TEACHER]:
        text = (
            f"The teacher at {format_truncated(names)} was not scored, because a function gets no "
            "private row unless you set `teacher.private_samples = true`."
        )
        yield Notice(text, code="unscored_teacher", sites=names)


def _describe_student(sites: SiteSummary, where: str = "") -> str:
    """Give the student's mean score, if it has any, as the start of a sentence without a gain."""
    rows = [row for row in sites.rows if row.score(STUDENT, sites.metric)]
    scores = [score.mean for row in rows if (score := row.score(STUDENT, sites.metric))]
    if not scores:
        return "The"
    spec = SITE_SPECS[sites.metric]
    score_text = format_number(fmean(scores, [row.num_samples for row in rows]), spec.decimals)
    if any(row.limitation == UNFAIR_TEST_SET for row in rows):
        score_text = f"at best {score_text}"
    return f"The student’s {spec.noun}{where} is {score_text}, but the"


def _explain_no_gain(sites: SiteSummary) -> str:
    return f" data cannot tell whether joining pays ({_join_limitations(sites)})"


def _join_limitations(sites: SiteSummary) -> str:
    return join_words(dict.fromkeys(row.limitation for row in sites.rows))


def _name_losers(sites: SiteSummary, model: str, conjunction: str) -> str:
    """Return a clause on the sites whose own model is clearly better, unless that has been said."""
    losing = sites.names(model, "loses")
    if not losing or (len(sites.rows) == 1 and sites.mean.gains):
        return ""
    verb = "does" if len(losing) == 1 else "do"
    return f", {conjunction} {join_words(losing)} clearly {verb} better alone"


def _format_accuracies(sites: SiteSummary) -> list[str]:
    return [format_score(sites.mean, model, "accuracy") for model in (OWN, STUDENT)]


def _from_to(sites: SiteSummary) -> str:
    own, student = _format_accuracies(sites)
    return f"from {own} to {student}"


def _subject(sites: SiteSummary) -> str:
    return "a site" if len(sites.rows) > 1 else "this site"


def _scope(sites: SiteSummary, prefix: str = "") -> str:
    """Say how many sites a mean covers, unless it covers all."""
    count = sites.num_averaged
    total = len(sites.rows)
    return f"{prefix} over the scored sites ({count} of {total})" if count < total else ""
