"""The check that the sites, and a server with labeled data, code their labels alike."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fedkd.columns.cells import to_cells
from fedkd.data.checks.quality_checks import canonical_name
from fedkd.data.class_names import read_rename
from fedkd.data.class_overlap import as_inline_table, find_lookalikes, group_by_classes
from fedkd.data.class_table import ClassTable
from fedkd.data.labels import LabelSpec
from fedkd.data.readers.cleaning import all_numeric, sort_class_names, to_label
from fedkd.data.samples import format_truncated
from fedkd.data.unlabeled import find_unlabeled
from fedkd.errors import DataError, Notice

Names = tuple[str, ...]
_MAX_PAIRS = 5


def require_labels(cells: Mapping[str, Sequence[Any]], label: str) -> None:
    """Refuse a site whose ``cells`` of the column ``label`` are all empty, if it has any."""
    for key, values in cells.items():
        try:
            has_labels = any(map(to_label, to_cells(values).coded.values))
        except TypeError:
            has_labels = False
        if len(values) and not has_labels:
            raise _no_labels_error(key, label)


def _no_labels_error(key: str, label: str) -> DataError:
    message = "$key has no usable label in the column $value."
    return DataError(message, key=key, value=label, hint="Label it, or leave it out.")


def check_classes(
    classes: Mapping[str, Names], label: str, settings: Mapping[str, Any], table: ClassTable
) -> None:
    """Refuse labels whose union would have one outcome as two classes, such as "yes" and "Y".

    Args:
        classes: The labels that each site has, by its key in messages.
        label: Name of the label column.
        settings: The overrides of ``labels``. Its ``rename`` is applied first, and its ``keep``
            declares the classes, so that nothing needs to be inferred.
        table: The declared classes. A site that has no others is beyond doubt.

    Raises:
        DataError: If a site seems to use another coding than the others.
    """
    given = read_rename(settings)
    lists = [{given.get(name, name) for name in own} for own in classes.values()]
    markers = find_unlabeled(set[str]().union(*lists), declared=table.names)
    for key, own in zip(classes, lists, strict=True):
        if own <= markers and not settings.get("keep"):
            raise _no_labels_error(key, label)
    # If no site shows by itself that -1 is a marker, then -1, 0 and 1 may stand for 0, 1 and 2.
    markers &= set[str]().union(*map(find_unlabeled, lists))
    lists = [own - markers for own in lists]
    spellings = table.spellings(lists)
    named = {
        key: sort_class_names(spellings.get(name, name) for name in own)
        for key, own in zip(classes, lists, strict=True)
    }
    if not settings.get("keep"):
        suspects = [key for key, own in named.items() if not table.names.issuperset(own)]
        check_coding(named, label, suspects=suspects)


def check_coding(classes: Mapping[str, Names], label: str, *, suspects: Sequence[str]) -> None:
    """Compare the classes of some sites with the others'. Sites may well lack classes.

    Args:
        classes: The sorted and renamed classes of each site, by its key in messages.
        label: Name of the label column.
        suspects: The keys of the sites to check.

    Raises:
        DataError: If one of the ``suspects`` seems to use another coding than the other sites.
    """
    counts = Counter(name for names in classes.values() for name in names)
    is_incomplete = all(len(names) < len(counts) for names in classes.values())
    lists = list(classes.values())
    groups = [set[str]().union(*(lists[i] for i in group)) for group in group_by_classes(lists)]
    for key in reversed(suspects):  # Of two sites, the first sets the coding.
        own = classes[key]
        usual = _usual_classes(counts - Counter(own), num_peers=len(classes) - 1)
        connected = next((group for group in groups if not group.isdisjoint(own)), set())
        is_recoded = is_incomplete and _is_recoded(own, usual, connected)
        if usual and (is_recoded or _has_other_type(own, usual)):
            raise _coding_error(key, own, usual, label)


def compare_classes(
    classes: Mapping[str, Names], table: ClassTable, label: str
) -> Iterator[Notice]:
    """Warn of names that may be one class, and of sites that no class connects.

    Args:
        classes: The renamed classes of each site, by its name.
        table: The declared classes.
        label: Name of the label column.

    Raises:
        DataError: If a site's labels are of another type than any parent's classes.
    """
    inherited = tuple(table.inherited)
    for key, own in classes.items() if inherited else ():
        if _has_other_type(own, inherited) and not table.names.issuperset(own):
            raise _coding_error(key, own, inherited, label, place="in the parent")
    if pairs := find_lookalikes([*classes.values(), inherited])[:_MAX_PAIRS]:
        listed = ", or ".join(f"{one!r} and {other!r}" for one, other in pairs)
        text = (
            f"No site has both {listed}. They are treated as different classes. If they mean the "
            f"same, set `labels.rename = {as_inline_table(pairs)}`."
        )
        yield Notice(text, code="similar_classes", pairs=pairs)
    groups = group_by_classes(classes.values())
    if len(groups) > 1 and not inherited:  # In an update, a site may bring only a new class.
        one, other = (list(classes)[group[0]] for group in groups[:2])
        text = (
            f"{one} ({format_truncated(classes[one])}) and {other} "
            f"({format_truncated(classes[other])}) have no class in common. If they only name "
            "their classes differently, align them with `labels.rename`."
        )
        yield Notice(text, code="disjoint_classes")


def _coding_error(
    key: str, own: Names, usual: Names, label: str, place: str = "elsewhere"
) -> DataError:
    pairs = find_lookalikes([own, usual])
    mapping = f", as with `labels.rename = {as_inline_table(pairs)}`" if pairs else ""
    return DataError(
        f"The label column $value has {format_truncated(own)} in $key, but "
        f"{format_truncated(usual)} {place}.",
        key=key,
        value=label,
        code="different_coding",
        hint=f"Use one coding at all sites{mapping}. If these really are different classes, list "
        "them all in `labels.keep`.",
    )


def _usual_classes(counts: Mapping[str, int], num_peers: int) -> Names:
    """Return the classes that most other sites have, or all of theirs if they do not agree."""
    return sort_class_names([name for name in counts if 2 * counts[name] > num_peers] or counts)


def _has_other_type(own: Names, usual: Names) -> bool:
    """Return whether the names share nothing, not even being booleans, numbers or text."""
    kinds = {LabelSpec().decode(names).dtype.kind.replace("f", "i") for names in (own, usual)}
    return set(own).isdisjoint(usual) and len(kinds) > 1


def _is_recoded(own: Names, usual: Names, connected: set[str]) -> bool:
    """Return whether a site's classes could be the usual ones under other names.

    ``connected`` has the classes of all sites that shared classes connect with this one.
    """
    extra = set(own) - set(usual)
    absent = set(usual) - set(own)
    if set(map(canonical_name, extra)) & set(map(canonical_name, absent)):
        return True
    if not extra or len(own) != len(usual) or len(own) < 2:
        return False
    if all_numeric(own) and all_numeric(usual):
        shifts = {float(one) - float(other) for one, other in zip(own, usual, strict=True)}
        if shifts in ({len(own)}, {-len(own)}) and not set(own) & set(usual):
            return False  # One range continues the other, as the digits 5 to 9 do after 0 to 4.
        return len(own) == 2 or len(shifts) == 1  # such as -1/1 for 0/1, or counting from 1
    return connected.isdisjoint(usual)
