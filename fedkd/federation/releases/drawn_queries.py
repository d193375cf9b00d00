"""Transfer sets that server and clients draw from a generator, so that no sample is ever sent.

They agree on a :class:`Template` before the run. The server then sends only the generator,
since the size and the seed are in the approved job.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from fedkd.data.samples import Samples
from fedkd.data.schema import DataSchema
from fedkd.data.types import get_input_type
from fedkd.data.types.base import Inputs
from fedkd.data.types.embedded import Embedded
from fedkd.data.types.storage import fingerprint, write_dataset
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.data.types.text import TextPairs, Texts
from fedkd.errors import PolicyError, ReleaseError, ScenarioError
from fedkd.federation.protocol.fields import GENERATOR_FIELD, Fields
from fedkd.federation.releases.public_features import frozen_features
from fedkd.federation.releases.statistic import Query
from fedkd.federation.run_directory import TEMPLATE_FILE
from fedkd.generators import (
    EmbeddingKind,
    Generator,
    schema_generator,
)
from fedkd.models.bow.pairs import split_pair
from fedkd.models.spec import ModelSpec

MAX_DISTINCT_PLACEHOLDERS = 64


@dataclass(frozen=True)
class Template:
    """The public specification of a transfer set before it is drawn.

    Attributes:
        inputs: No samples, but their type and schema.
        schema: The columns of a table with their ranges and categories, or None for other inputs.
    """

    inputs: Inputs
    schema: DataSchema | None = None

    @classmethod
    def of(cls, inputs: Inputs) -> Template:
        """Describe inputs like these."""
        if not isinstance(inputs, TableRows):
            return cls(inputs[:0])
        return cls(inputs[:0], inputs.data_schema or to_data_schema(inputs.schema))

    @classmethod
    def read(cls, public_dir: Path) -> Template:
        """Load the template from a run's public files."""
        inputs = Samples.read(public_dir / TEMPLATE_FILE).inputs
        return cls.of(inputs)

    def write(self, public_dir: Path) -> None:
        """Save the template among a run's public files."""
        write_dataset(public_dir / TEMPLATE_FILE, self.inputs)

    @cached_property
    def id(self) -> str:
        """The fingerprint that requests for statistics cite, as there is no transfer set yet."""
        schema = self.schema.to_dict() if self.schema else self.inputs.schema
        return fingerprint([self.inputs.name, json.dumps(schema, sort_keys=True)])

    def query(self, num_classes: int, parameters: Fields | None = None) -> Query:
        """Return the public inputs of a statistic."""
        return Query(num_classes, self.inputs, parameters or {}, self.schema)

    def schema_generator(self, num_classes: int) -> Generator:
        """Return the generator of table rows that needs no statistics.

        Raises:
            DataError: If the schema lacks a column's range or categories.
        """
        assert self.schema is not None, "ensured by the compatibility rules"
        return schema_generator(self.schema, num_classes)

    def placeholders(self, num_samples: int) -> Inputs:
        """Return meaningless samples, on which models can be checked before the run.

        Only the first few differ, since the others merely give the transfer set its length.

        Raises:
            FedkdError: If a generator could not draw that many rows of this schema.
        """
        if not num_samples:
            return self.inputs
        if self.schema is not None:
            generator = self.schema_generator(1)
            if num_samples > generator.max_samples:
                raise ScenarioError(
                    "$key is $value, but that many synthetic rows would need too much memory.",
                    key="data.transfer.max_samples",
                    value=num_samples,
                    hint=f"Set it to at most {generator.max_samples}, or use fewer columns.",
                )
            rows, _ = self.draw(generator, min(num_samples, MAX_DISTINCT_PLACEHOLDERS), 0)
            return rows[np.arange(num_samples) % len(rows)]
        sample: Inputs = Texts(["synthetic text"])
        if self.inputs.name == "pair":
            sample = TextPairs([("synthetic text", "its pair")])
        if self.inputs.name == "image":
            sample = get_input_type("image").from_python(np.zeros((1, 32, 32), np.uint8), "image")
        return sample.conform(self.inputs.schema, "A placeholder")[[0] * num_samples]

    def check(self, generator: Generator, statistic: str, num_classes: int) -> None:
        """Raise ``ReleaseError`` unless a generator is for the job's inputs and classes."""
        kind = generator.kind
        found = kind.statistic, getattr(kind, "schema", None), kind.num_classes
        if found != (statistic, self.schema, num_classes):
            message = "The $key does not match the inputs and classes of the approved job."
            raise ReleaseError(message, key=GENERATOR_FIELD, code="wrong_generator")

    def check_dim(self, generator: Generator, encoder: ModelSpec) -> None:
        """Raise ``ReleaseError`` for embeddings of another size than the encoder's.

        Sampling them could exhaust the memory, however small the generator is.
        """
        kind = generator.kind
        if not isinstance(kind, EmbeddingKind):
            return
        if kind.dim != frozen_features(encoder, self.inputs, self.placeholders(1)).shape[1]:
            message = "The $key's embeddings do not have the size of the approved encoder's."
            raise ReleaseError(message, key=GENERATOR_FIELD, code="wrong_generator")

    def draw(self, generator: Generator, num_samples: int, run_seed: int) -> tuple[Inputs, str]:
        """Return the transfer set, and an ID that does not depend on this machine's rounding."""
        samples, transfer_id = generator.draw(num_samples, run_seed)
        return self.wrap(samples), transfer_id

    def wrap(self, samples: Any) -> Inputs:
        """Give a generator's samples this template's type and schema."""
        if isinstance(samples, TableRows):
            return replace(samples, data_schema=self.schema)
        if isinstance(samples, Texts) and self.inputs.name == "pair":
            return TextPairs(map(split_pair, samples))
        if isinstance(samples, Inputs):
            return samples
        return Embedded(samples, self.inputs.name, self.inputs.schema)


def no_statistics_error(clients: Sequence[str]) -> PolicyError:
    """Build the error for a synthetic transfer set to which none of ``clients`` contributes."""
    return PolicyError(
        f"All {len(clients)} clients decline to send the statistics of a synthetic transfer set.",
        code="no_statistics",
        hint="If they require DP, set `privacy.epsilon`. `fedkd deploy review` then shows them "
        "what to add to `allow` in their policies. Otherwise they need 'exact_statistics' there. "
        "You can also provide public data, or sample table rows with "
        "`data.transfer.from = 'schema'`.",
    )
