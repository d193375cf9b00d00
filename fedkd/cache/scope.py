"""Limit a computation to the cache entries of its own command.

A command that must not reuse earlier work draws a random token. Entries record the token that they
were computed under, so the seeds, rows and trials of that command still share their stages. Unlike
a comparison of file times, this needs no agreement between the clocks of several machines.
"""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass
from uuid import uuid4

TOKEN_LENGTH = 12


@dataclass(frozen=True)
class CacheScope:
    """Which cache entries a seed may use.

    Attributes:
        token: Identifies the command that started the seed. The outputs of a teacher function
            without ``run.code_version`` are only shared under the same token.
        is_fresh: Whether that holds for every entry, as with ``--fresh``. Those of other commands
            are then replaced, so that later runs get the new ones too.
    """

    token: str = ""
    is_fresh: bool = False

    @classmethod
    def draw(cls, *, fresh: bool) -> CacheScope:
        """Return the scope of a new command."""
        return cls(uuid4().hex[:TOKEN_LENGTH], fresh)


UNRESTRICTED = CacheScope()
CACHE_SCOPE = ContextVar("cache_scope", default=UNRESTRICTED)


def required_token() -> str:
    """Return the token that a usable cache entry must have, or "" if any entry will do."""
    scope = CACHE_SCOPE.get()
    return scope.token if scope.is_fresh else ""
