"""How the classes of several sites or teachers relate, judged by their names alone."""

import json
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence

import regex

from fedkd.data.schema.categories import merge_letter_cases
from fedkd.text import normalize_text

_NAME_BREAK = regex.compile(
    r"""
    __label__ | _                                     # fastText's prefix, and snake_case
    | (?<=[\p{L}\p{M}]) [\p{Pd}./\\:|]+ (?=\w)        # kebab-case and paths, but not A- or -1
    | (?<=\d) [\p{Pd}./\\:|]+ (?=\p{L})               # 5-star, but not 1.5 or 18-25
    | (?<=\p{Ll}\p{M}*) (?=\p{Lu})                    # CamelCase
    | (?<=[\p{Lu}\d]) (?=\p{Lu}\p{Ll}) (?!.s(\b|_))   # ATMFee and Top10Hits, but not URLs
    | (?<=\p{L}{3}) (?=\d)                            # Level2, but not B2B or mp3
    """,
    regex.VERBOSE,
)


def names_as_words(names: Sequence[str]) -> list[str]:
    """Rewrite class names as lowercase words, so that an encoder reads all spellings alike.

    A name stays as it is if nothing would remain of it, or if another one has the same words.

    >>> names_as_words(["CancelInsurance", "ATM_FEE", "__label__sci.space", "US", "us"])
    ['cancel insurance', 'atm fee', 'sci space', 'US', 'us']
    """
    phrases = [
        normalize_text(_NAME_BREAK.sub(" ", unicodedata.normalize("NFKC", n))) for n in names
    ]
    counts = Counter(phrases)
    return [
        phrase if phrase and counts[phrase] == 1 else name
        for name, phrase in zip(names, phrases, strict=True)
    ]


def group_by_classes[T](sites: Iterable[Collection[T]]) -> list[list[int]]:
    """Return the indices of the sites that shared classes connect, one list per group.

    Example:
        >>> group_by_classes(["ab", "xy", "cd", "bc"])
        [[0, 2, 3], [1]]
    """
    groups: list[tuple[list[int], set[T]]] = []
    for index, own in enumerate(sites):
        joined = [group for group in groups if not group[1].isdisjoint(own)]
        groups = [group for group in groups if group[1].isdisjoint(own)]
        members = sorted([index, *(member for others, _ in joined for member in others)])
        groups.append((members, set(own).union(*(classes for _, classes in joined))))
    return sorted(members for members, _ in groups)


def find_lookalikes(sites: Sequence[Collection[str]]) -> list[tuple[str, str]]:
    """Return the pairs of names that may be one class, the shorter first. No site has both.

    They have the same words, or one is the plural or, as a single word, the start of the other.

    Example:
        >>> find_lookalikes([["neg", "top_up", "time", "timer"], ["negative", "TopUps", "top"]])
        [('neg', 'negative'), ('top_up', 'TopUps')]
    """
    owners = defaultdict(set)
    for index, own in enumerate(sites):
        for name in own:
            owners[name].add(index)
    words = {name: names_as_words([name])[0] for name in owners}
    entries = sorted((phrase.replace(" ", ""), name) for name, phrase in words.items())
    pairs = []
    for start, (key, name) in enumerate(entries):
        for index in range(start + 1, len(entries)):
            longer, other = entries[index]
            if not longer.startswith(key):
                break
            is_abbreviation = len(key) >= 3 and words[name].isalpha() and words[other].isalpha()
            is_alike = is_abbreviation or longer in (key, f"{key}s")
            if is_alike and owners[name].isdisjoint(owners[other]):
                pairs.append((name, other))
    return pairs


def unite_classes(teachers: Sequence[Sequence[str]]) -> tuple[str, ...] | None:
    """Return all classes of some teachers, or None if they may just name them differently.

    Example:
        >>> unite_classes([["b", "a"], ["A", "c"]]), unite_classes([["a", "b"], ["c", "d"]])
        (('b', 'a', 'c'), None)
    """
    spellings = merge_letter_cases(teachers)
    lists = [[spellings.get(name, name) for name in names] for names in teachers]
    if len(group_by_classes(lists)) > 1 or find_lookalikes(lists):
        return None
    return tuple(dict.fromkeys(name for names in [max(lists, key=len), *lists] for name in names))


def as_inline_table(pairs: Iterable[tuple[str, str]]) -> str:
    """Write a mapping between names as in TOML.

    >>> as_inline_table([("neg", "negative")])
    '{ "neg" = "negative" }'
    """
    quoted = ([json.dumps(name, ensure_ascii=False) for name in pair] for pair in pairs)
    return f"{{ {', '.join(map(' = '.join, quoted))} }}"
