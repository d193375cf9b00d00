"""The check that the sites, and a server with labeled data, code their labels alike."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from fedkd.columns.cells import to_cells
from fedkd.data.checks.quality_checks import canonical_name
from fedkd.data.labels import LabelSpec
from fedkd.data.readers.cleaning import all_numeric, sort_class_names, to_class_name, to_label
from fedkd.data.samples import format_truncated
from fedkd.data.schema.categories import merge_letter_cases
from fedkd.errors import DataError, Notice

Names = tuple[str, ...]


def check_classes(
    cells: Mapping[str, Sequence[Any]], label: str, settings: Mapping[str, Any]
) -> list[Notice]:
    """Refuse labels whose union would have one outcome as two classes, such as "yes" and "Y".

    Sites may lack classes, as under label skew. That is only a warning if no site has them all.

    Args:
        cells: The labels of each site, by its key in messages.
        label: Name of the label column.
        settings: The overrides of ``labels``. Its ``rename`` is applied first, and its ``keep``
            declares the classes, so that nothing needs to be inferred.

    Raises:
        DataError: If a site has no labels, or seems to use another coding than the others.
    """
    rename = settings.get("rename")
    classes = _read_classes(cells, label, rename if isinstance(rename, Mapping) else {})
    return [] if settings.get("keep") else check_coding(classes, label, suspects=list(classes))


def check_coding(
    classes: Mapping[str, Names], label: str, *, suspects: Sequence[str]
) -> list[Notice]:
    """Compare the classes of some sites with the others', and warn if no site has them all.

    Args:
        classes: The sorted and renamed classes of each site, by its key in messages.
        label: Name of the label column.
        suspects: The keys of the sites to check.

    Raises:
        DataError: If one of the ``suspects`` seems to use another coding than the other sites.
    """
    counts = Counter(name for names in classes.values() for name in names)
    is_incomplete = all(len(names) < len(counts) for names in classes.values())
    for key in reversed(suspects):  # Of two sites, the first sets the coding.
        own = classes[key]
        usual = _usual_classes(counts - Counter(own), num_peers=len(classes) - 1)
        if usual and (_has_other_type(own, usual) or (is_incomplete and _is_recoded(own, usual))):
            raise DataError(
                f"The label column $value has {format_truncated(own)} in $key, but "
                f"{format_truncated(usual)} elsewhere.",
                key=key,
                value=label,
                code="different_coding",
                hint=f"Use one coding at all sites. If there really are {len(counts)} classes, "
                "list them in `labels.keep`.",
            )
    if classes and is_incomplete:
        found = format_truncated([f"`{k}` ({format_truncated(n)})" for k, n in classes.items()])
        text = f"No site has all {len(counts)} classes of {label!r}. Check their coding: {found}."
        return [Notice(text, code="different_classes")]
    return []


def _read_classes(
    cells: Mapping[str, Sequence[Any]], label: str, rename: Mapping[Any, Any]
) -> dict[str, Names]:
    """Return the renamed classes of each site that has cells, which array files do not."""
    new_names = {to_class_name(str(old)): str(new) for old, new in rename.items()}
    classes = {}
    for key, values in cells.items():
        try:
            names = set(map(to_label, to_cells(values).coded.values)) - {""}
        except TypeError:
            names = set()
        if names:
            classes[key] = sort_class_names({new_names.get(name, name) for name in names})
        elif len(values):
            message = "$key has no usable label in the column $value."
            raise DataError(message, key=key, value=label, hint="Label it, or leave it out.")
    merged = merge_letter_cases(classes.values())
    return {key: sort_class_names(merged.get(n, n) for n in own) for key, own in classes.items()}


def _usual_classes(counts: Mapping[str, int], num_peers: int) -> Names:
    """Return the classes that most other sites have, or all of theirs if they do not agree."""
    return sort_class_names([name for name in counts if 2 * counts[name] > num_peers] or counts)


def _has_other_type(own: Names, usual: Names) -> bool:
    """Return whether the names share nothing, not even being booleans, numbers or text."""
    kinds = {LabelSpec().decode(names).dtype.kind.replace("f", "i") for names in (own, usual)}
    return set(own).isdisjoint(usual) and len(kinds) > 1


def _is_recoded(own: Names, usual: Names) -> bool:
    """Return whether a site's classes could be the usual ones under other names."""
    extra = set(own) - set(usual)
    absent = set(usual) - set(own)
    if set(map(canonical_name, extra)) & set(map(canonical_name, absent)):
        return True
    if not extra or len(own) != len(usual) or len(own) < 2:
        return False
    if all_numeric(own) and all_numeric(usual):
        shifts = {float(one) - float(other) for one, other in zip(own, usual, strict=True)}
        return len(own) == 2 or len(shifts) == 1  # such as -1/1 for 0/1, or counting from 1
    return len(extra) == len(own)
