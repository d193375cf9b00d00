"""Sort the replies in a ledger into probabilities, embeddings, statistics and gradients."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, get_args

from fedkd.federation.releases import ARRAY_RELEASES
from fedkd.federation.releases.base import Content
from fedkd.federation.releases.replies import SCALAR_REPLIES


def released_contents(
    entries: Iterable[Mapping[str, Any]],
    sums: Mapping[str, Content],
    *,
    has_client_weights: bool = False,
) -> list[Content]:
    """Return the kinds of content that left the clients, apart from names, sizes and receipts.

    Args:
        entries: The entries of a ledger.
        sums: The declared content of an algorithm's ``Sums``, by the name of their step. Any other
            sum counts as statistics.
        has_client_weights: Whether clients weigh their predictions by statistics of their data.
            Under secure aggregation, these weights are inside the masked array.

    Example:
        >>> entry = {"kind": "probabilities", "arrays": {"probs": {}}, "metric_names": []}
        >>> released_contents([entry], {})
        ['probabilities']
        >>> released_contents([entry | {"arrays": {"probs": {}, "class_prior": {}}}], {})
        ['probabilities', 'statistics']
    """
    found: set[Content] = set()
    for entry in entries:
        kind = entry["kind"]
        if kind in ARRAY_RELEASES:
            release = ARRAY_RELEASES[kind]
            found.add(release.content)
            # An array with its own description is an extra, such as the class frequencies.
            extras = {name for name, spec in release.specs.items() if spec.reveals}
            is_weighted = has_client_weights and "masked" in entry["arrays"]
            if is_weighted or extras & entry["arrays"].keys():
                found.add("statistics")
        elif entry["arrays"]:
            found.add(sums.get(kind, "statistics"))
        elif kind in SCALAR_REPLIES:
            private = SCALAR_REPLIES[kind].private_fields
            if private.intersection(entry["metric_names"]):
                found.add("statistics")
    return [content for content in get_args(Content) if content in found]
