"""Collect all the reasons for which a client refuses a job, so that one review shows them."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from fedkd.errors import FedkdError, Notice, StructuredError


@dataclass
class Obstacles:
    """The errors of checks that do not depend on each other.

    Attributes:
        collects: Whether to go on after an error, which only an operator's own command may do. An
            approval stops at the first, so that a refused job never meets the private data.
        errors: Those found so far.
    """

    collects: bool = True
    errors: list[Exception] = field(default_factory=list)

    @contextmanager
    def check(self) -> Iterator[None]:
        """Run a check whose failure need not stop the later ones."""
        try:
            yield
        except FedkdError as error:
            if not self.collects:
                raise
            self.errors.append(error)

    def describe(self) -> list[Notice]:
        """Return a line for each distinct obstacle, first for the releases that the job needs."""
        leaves: list[Exception] = []
        for error in self.errors:
            if isinstance(error, StructuredError) and not (error.message or error.hint):
                leaves += error.flatten()
            else:
                leaves.append(error)
        leaves.sort(key=lambda leaf: getattr(leaf, "code", None) != "not_allowed")
        distinct = {str(leaf): getattr(leaf, "key", None) for leaf in leaves}
        return [
            Notice(f"Cannot be approved: {text}", code="refused", key=key)
            for text, key in distinct.items()
        ]
