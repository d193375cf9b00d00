"""A first scenario for somebody's own data: every line that matters, with a reason beside it."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from decimal import Decimal

from fedkd.data.cleaning import are_numbers, sort_names
from fedkd.data.profile import DataProfile
from fedkd.report.formatting import printable
from fedkd.report.parts import render_template

SCHEMA_FILE = "fedkd-schema.json"
FEW_PARTIES = 4
_ORDERS = (
    ("negative", "neutral", "positive"),
    ("low", "medium", "high"),
    ("awful", "bad", "good", "great"),
    ("bad", "ok", "good"),
    ("never", "rarely", "sometimes", "often", "always"),
)
_ORDERED = ("stars", "rating", "score", "grade", "level", "severity", "priority")
_AMOUNT = re.compile(r"(\d+)\s+([^\W\d]+?)s?")  # "1 star", "2 stars"
_MOST_TRANSFER = 2000
_FEW_ROWS = 1000
_MOST_SHOWN = 10
_LINE = 100


def draft_scenario(name: str, source: str, profile: DataProfile, parties: int | None = None) -> str:
    """Return a scenario for a source, as TOML with comments.

    Args:
        name: of the scenario.
        source: path of the data, from the directory that `fedkd run` will be called from.
        profile: what the data hold.
        parties: how many; one for each domain, or up to four, when absent.
    """
    return render_template(
        "scenario.toml.jinja",
        schema_file=SCHEMA_FILE,
        name=name,
        source=source,
        profile=profile,
        summary=f"{profile.rows:,} rows; labels: {describe_labels(profile)}",
        is_small=profile.rows < _FEW_ROWS,
        class_names=sort_names(profile.labels),
        suggest_ordinal=2 < len(profile.labels) <= _MOST_SHOWN,
        order=label_order(profile),
        num_clients=parties or default_parties(profile),
        transfer_size=_transfer_rows(profile),
        quote=_text,
        comment=_comment,
    )


def describe_labels(profile: DataProfile) -> str:
    """Return the labels in order with their rows, the first of many."""
    names = sort_names(profile.labels)
    shown = [f"{printable(name)} ({profile.labels[name]:,})" for name in names[:_MOST_SHOWN]]
    more = [f"and {len(names) - _MOST_SHOWN} more"] if len(names) > _MOST_SHOWN else []
    return ", ".join([*shown, *more])


def default_parties(profile: DataProfile) -> int:
    """Return a party for each domain, or four; fewer where each would hold next to nothing."""
    private = profile.rows - _transfer_rows(profile)
    most = max(2, private // (5 * len(profile.labels)))
    return len(profile.domains) or min(FEW_PARTIES, most)


def _transfer_rows(profile: DataProfile) -> int:
    return max(1, min(_MOST_TRANSFER, profile.rows // 3))


def label_order(profile: DataProfile) -> Sequence[tuple[str, str]] | None:
    """Return each label with its place on a line; None where labels seem to have no order.

    Numbers are an order where the column is called so ("stars"), or where they do not count from 0
    as numbers of classes do. So are amounts of one thing, such as "1 star" and "2 stars".
    """
    names = sort_names(profile.labels)
    if len(names) < 3:
        return None
    if are_numbers(names):
        counted = names == tuple(map(str, range(len(names))))
        if counted and profile.label.lower() not in _ORDERED:
            return None
        return [(name, str(Decimal(name))) for name in names]
    amounts = [m.groups() for name in names if (m := _AMOUNT.fullmatch(name.lower()))]
    if len(amounts) == len(names) and len({thing for _, thing in amounts}) == 1:
        line = [(name, str(int(number))) for name, (number, _) in zip(names, amounts, strict=True)]
        return sorted(line, key=lambda place: int(place[1]))
    known = {name.lower(): name for name in names}
    for order in _ORDERS:
        if set(known) <= set(order):
            places = [word for word in order if word in known]
            return [(known[word], str(place)) for place, word in enumerate(places)]
    return None


def _comment(text: str) -> str:
    """Return a comment on one line, the end of a long one cut."""
    line = f"# {printable(' '.join(text.split()))}"
    return line if len(line) <= _LINE else f"{line[: _LINE - 1]}…"


def _text(value: str) -> str:
    """Return a TOML string; JSON escapes what TOML does, but for one sign."""
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
