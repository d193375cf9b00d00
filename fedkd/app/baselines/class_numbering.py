"""Find simulated sites that number their classes differently, as ``pd.factorize`` at each does.

No majority need agree, so the student is no reference. One site's own model is: at another site,
it fits the labels far better once its classes are renamed.
"""

from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice
from fedkd.models.teachers.class_order import MIN_CLASS_SIZE, find_better_order

DIFFERENT_NUMBERING = "different_numbering"


def check_numbering(
    reference: str, sites: Mapping[str, tuple[Int64Array, Int64Array]], class_names: Sequence[str]
) -> Iterator[Notice]:
    """Name the sites whose labels are those of the ``reference`` site in another order.

    Args:
        reference: The site whose own model has predicted.
        sites: Its predicted classes and the labels of each other site, shape (num_samples,).
        class_names: The classes.
    """
    found = {}
    for site, (predicted, labels) in sites.items():
        common = [
            np.flatnonzero(np.bincount(y) >= MIN_CLASS_SIZE // 2) for y in (predicted, labels)
        ]
        if moves := find_better_order(predicted, labels, np.intersect1d(common[0], common[1])):
            found[site] = {class_names[own]: class_names[other] for other, own in moves.items()}
    if found:
        site, moves_there = next(iter(found.items()))
        text = (
            f"The classes of {format_truncated(list(found))} seem to be numbered differently from "
            f"those of {reference}, as when each site encodes its own labels. To match, {site} "
            f"would rename {moves_there}. Use the classes' names as labels at all sites."
        )
        yield Notice(text, code=DIFFERENT_NUMBERING, clients=list(found))
