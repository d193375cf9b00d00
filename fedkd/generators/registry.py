"""The kinds of generator by name. A plugin file or an installed package can add more."""

from __future__ import annotations

from fedkd._utils.registry import Registry
from fedkd.generators.base import GeneratorKind

# Without public data, a scenario gets the first of these that suits it.
GENERATORS = Registry(
    "fedkd.generators",
    GeneratorKind,
    {
        "table": "fedkd.generators.tables.kind:TableKind",
        "embeddings": "fedkd.generators.embeddings:EmbeddingKind",
        "text": "fedkd.generators.texts:TextKind",
        "hashed_text": "fedkd.generators.hashed_texts:HashedTextKind",
        "class_sums": "fedkd.generators.prototypes:ClassSumKind",
    },
)


def find_by_statistic(name: str) -> type[GeneratorKind] | None:
    """Return the kind that is fitted to the statistic with this name, or None.

    >>> find_by_statistic("table_statistics").name
    'table'
    """
    for kind in GENERATORS.built_in().values():
        if kind.statistic == name:
            return kind
    found = GENERATORS.find(name)
    return found if found is not None and found.statistic == name else None
