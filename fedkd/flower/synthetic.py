"""A synthetic transfer set, which the server describes in a message and each client regenerates."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any, Self

import numpy as np
from flwr.app import ConfigRecord, Message

from fedkd._utils.compression import compress, decompress
from fedkd.data.types.base import Inputs
from fedkd.errors import ReleaseError
from fedkd.generators import SENSITIVITY, Generator, GeneratorKind, load_generator
from fedkd.generators.serialization import MAX_GENERATOR_BYTES

RECORD = "transfer"  # name of the record in a request


@dataclass(frozen=True, eq=False)
class SyntheticSet:
    """The recipe of a synthetic transfer set, which is sent instead of its samples.

    Attributes:
        generator: The distribution to sample from.
        num_samples: Size of the transfer set.
        seed: Seed of the sampling.
    """

    generator: Generator
    num_samples: int
    seed: int

    @classmethod
    def placeholder(cls, kind: GeneratorKind, num_samples: int, seed: int) -> Self:
        """Return meaningless samples of the right type, to check settings before a run."""
        rng = np.random.default_rng(0)
        total = {name: SENSITIVITY * rng.uniform(1, 2, size) for name, size in kind.shapes.items()}
        return cls(kind.fit(total), num_samples, seed)

    @classmethod
    def read(cls, message: Message, expected: GeneratorKind | Generator) -> Self:
        """Parse an untrusted request, or raise ``ReleaseError`` if it is not of the given kind."""
        fields: dict[str, Any] = dict(message.content.config_records.get(RECORD, {}))
        if not isinstance(fields.get("generator"), bytes):
            hint = "Pass the same `transfer` on the server and all clients."
            raise ReleaseError("The request has no $key.", key="generator", hint=hint)
        data = decompress(fields["generator"], MAX_GENERATOR_BYTES, "generator")
        generator = load_generator(data)
        kind = expected.kind if isinstance(expected, Generator) else expected
        if (generator.kind.name, generator.kind.to_dict()) != (kind.name, kind.to_dict()):
            raise ReleaseError("The server's generator is not of the kind in $key.", key="transfer")
        if isinstance(expected, Generator):  # Other parameters would let the server aim queries.
            generator = expected
        return cls(generator, fields.get("num-samples", -1), fields.get("seed", -1))

    def to_record(self) -> ConfigRecord:
        """Return the record that :meth:`read` parses."""
        data = compress(self.generator.to_bytes(), itemsize=4)
        return ConfigRecord({"generator": data, "num-samples": self.num_samples, "seed": self.seed})

    def describe_task(self, class_names: tuple[str, ...]) -> ConfigRecord:
        """Identify the classes and samples. Rounding differs between CPUs, so no row is hashed."""
        digest = self.generator.transfer_id(self.num_samples, self.seed)
        return ConfigRecord({"class-names": list(class_names), "transfer-hash": digest})

    @property
    def columns(self) -> list[str]:
        """The input columns of a table, and otherwise the default column."""
        schema = getattr(self.generator.kind, "schema", None)
        return list(schema.names) if schema else ["text"]

    @cached_property
    def samples(self) -> Any:
        """Table rows with their schema, texts, or embeddings of shape (num_samples, dim)."""
        samples, _ = self.generator.draw(self.num_samples, self.seed)
        return samples

    def to_python(self) -> Any:
        """Return a DataFrame, a list of texts, or embeddings of shape (num_samples, dim)."""
        return self.samples.to_python() if isinstance(self.samples, Inputs) else self.samples


def sample_transfer_set(message: Message, kind: GeneratorKind | Generator) -> Any:
    """Regenerate the synthetic transfer set that a :class:`DistillationStrategy` asks about.

    The reply helpers do this themselves. Call it to compute embeddings or open-set odds.

    Args:
        message: The message that the ClientApp's ``train`` or ``query`` handler received.
        kind: The ``transfer`` argument of the strategy, as the client knows it.

    Returns:
        A DataFrame, a list of texts, or float32 embeddings of shape (num_samples, dim).

    Raises:
        ReleaseError: If the message has no valid generator of this kind.
    """
    return SyntheticSet.read(message, kind).to_python()
