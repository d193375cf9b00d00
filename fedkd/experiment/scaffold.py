"""A first scenario for somebody's own data: every line that matters, with a reason beside it."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from decimal import Decimal

from fedkd.data.profile import DataProfile
from fedkd.data.readers.cleaning import all_numeric, sort_class_names
from fedkd.report.formatting import sanitize
from fedkd.report.parts import render_template

SCHEMA_FILE = "fedkd-schema.json"
DEFAULT_NUM_CLIENTS = 4
_ORDERS = (
    ("negative", "neutral", "positive"),
    ("low", "medium", "high"),
    ("awful", "bad", "good", "great"),
    ("bad", "ok", "good"),
    ("never", "rarely", "sometimes", "often", "always"),
)
_ORDERED = ("stars", "rating", "score", "grade", "level", "severity", "priority")
_AMOUNT = re.compile(r"(\d+)\s+([^\W\d]+?)s?")  # "1 star", "2 stars"
_MAX_TRANSFER = 2000
_FEW_ROWS = 1000
_MAX_SHOWN = 10
_LINE = 100


def scaffold_scenario(
    name: str, source: str, profile: DataProfile, num_clients: int | None = None
) -> str:
    """Return a scenario for a source, as TOML with comments.

    Args:
        name: of the scenario.
        source: path of the data, from the directory that `fedkd run` will be called from.
        profile: what the data hold.
        num_clients: how many; one for each domain, or up to four, when absent.
    """
    return render_template(
        "scenario.toml.jinja",
        schema_file=SCHEMA_FILE,
        name=name,
        source=source,
        profile=profile,
        summary=f"{profile.num_samples:,} rows; labels: {describe_labels(profile)}",
        is_small=profile.num_samples < _FEW_ROWS,
        class_names=sort_class_names(profile.class_counts),
        suggest_ordinal=2 < len(profile.class_counts) <= _MAX_SHOWN,
        order=infer_label_order(profile),
        num_clients=num_clients or default_num_clients(profile),
        transfer_size=_transfer_rows(profile),
        quote=_text,
        comment=_comment,
    )


def describe_labels(profile: DataProfile) -> str:
    """Return the labels in order with their rows, the first of many."""
    names = sort_class_names(profile.class_counts)
    shown = [f"{sanitize(name)} ({profile.class_counts[name]:,})" for name in names[:_MAX_SHOWN]]
    more = [f"and {len(names) - _MAX_SHOWN} more"] if len(names) > _MAX_SHOWN else []
    return ", ".join([*shown, *more])


def default_num_clients(profile: DataProfile) -> int:
    """Return a client for each domain, or four; fewer where each would hold next to nothing."""
    private = profile.num_samples - _transfer_rows(profile)
    most = max(2, private // (5 * len(profile.class_counts)))
    return len(profile.domain_counts) or min(DEFAULT_NUM_CLIENTS, most)


def _transfer_rows(profile: DataProfile) -> int:
    return max(1, min(_MAX_TRANSFER, profile.num_samples // 3))


def infer_label_order(profile: DataProfile) -> Sequence[tuple[str, str]] | None:
    """Return each label with its place on a line; None where labels seem to have no order.

    Numbers are an order where the column is called so ("stars"), or where they do not count from 0
    as numbers of classes do. So are amounts of one thing, such as "1 star" and "2 stars".
    """
    names = sort_class_names(profile.class_counts)
    if len(names) < 3:
        return None
    if all_numeric(names):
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
    line = f"# {sanitize(' '.join(text.split()))}"
    return line if len(line) <= _LINE else f"{line[: _LINE - 1]}…"


def _text(value: str) -> str:
    """Return a TOML string; JSON escapes what TOML does, but for one sign."""
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
