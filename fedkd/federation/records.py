"""Sum the clipped terms of a party's records, for a step with ``ClippedSums`` or ``VoteSums``.

Clients do this for their private samples, and the server for any labeled samples of its own. Noise,
masks and the reaction to a failure are left to the caller.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from fedkd._utils.arrays import FloatArray, Int64Array
from fedkd.data.samples import Samples
from fedkd.data.types.base import Inputs
from fedkd.data.types.embedded import Embedded
from fedkd.federation.client_view import Record
from fedkd.federation.facts import Facts
from fedkd.federation.protocol.input_encoding import flatten_arrays
from fedkd.federation.releases.steps import ClippedSums, VoteSums
from fedkd.federation.step import Step
from fedkd.models.determinism import flush_denormals
from fedkd.votes.exact_sums import sum_votes
from fedkd.votes.query_weights import query_weights


@dataclass(frozen=True)
class Records:
    """One party's labeled samples, and what turns each of them into a ``Record``.

    Attributes:
        samples: The labeled samples.
        facts: The job's public sizes and schema.
        queries: The transfer set. Only a step that releases ``VoteSums`` needs it.
        embed: Maps samples to their frozen features, shape (num_samples, dim).
    """

    samples: Samples
    facts: Facts
    queries: Inputs | None
    embed: Callable[[Inputs], FloatArray]

    def clipped_sum(
        self, step: Step, arguments: Mapping[str, Any]
    ) -> tuple[Int64Array, Exception | None]:
        """Call a step's function on each record alone, and sum the clipped results.

        Votes have no such function. They are summed in blocks of records, with the same bound.

        Args:
            step: A step that releases ``ClippedSums``.
            arguments: The values of its inputs, by parameter name.

        Returns:
            The fixed-point sum, shape (num_values,), and the last error that the function raised,
            if any. A record on which it fails counts as zero.
        """
        release = step.release
        if isinstance(release, VoteSums):
            return self.sum_votes(release, arguments), None
        assert isinstance(release, ClippedSums) and step.compute is not None
        inputs = self.samples.inputs
        total = np.zeros(release.num_values, np.int64)
        embeddings = self.embed(inputs) if step.reads_embeddings else np.empty((len(inputs), 0))
        failure = None
        # Crafted inputs could cause slow denormal arithmetic for one record, whose presence the
        # response time would then reveal.
        with flush_denormals():
            for row, label in enumerate(self.samples.label.tolist()):
                try:
                    embedding = embeddings[row].astype(np.float64)  # a copy, without other rows
                    record = Record(inputs[row : row + 1], label, self.facts, embedding)
                    terms = step.compute(record, **arguments)
                    total += release.clip(flatten_arrays(terms, release.shapes))
                except Exception as error:
                    failure = error
        return total, failure

    def sum_votes(self, release: VoteSums, arguments: Mapping[str, Any]) -> Int64Array:
        """Return the fixed-point votes on the server's model, shape (num_values,)."""
        assert self.queries is not None
        scores = arguments["model"]["scores"]
        columns = arguments["columns"]["weights"] if "columns" in arguments else None
        weights = query_weights(
            self.queries, len(scores), ridge=release.ridge, column_weights=columns
        )
        inputs = self.samples.inputs
        points = self.embed(inputs) if isinstance(self.queries, Embedded) else inputs
        with flush_denormals():
            return sum_votes(
                weights.blocks(points),
                self.samples.label,
                scores,
                residual_norm=release.residual_norm,
                sensitivity=math.floor(release.scale * release.max_norm),
            ).ravel()
