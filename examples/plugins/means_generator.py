"""A generator that models a numeric table as one Gaussian per class.

Select it with ``data.transfer.generator = "class_means"``. One row must change the result of
``_compute`` by at most ``SENSITIVITY`` in L2 norm, or differential privacy does not hold. Here,
each value is clipped to the range from -1 to 1 before it is multiplied by ``unit``. ``fedkd check``
tests the bound on made-up samples, which is no proof.
"""

from dataclasses import dataclass

import numpy as np

from fedkd.data.schema import DataSchema
from fedkd.data.types.table import TableRows
from fedkd.generators import SENSITIVITY, Generator, GeneratorKind
from fedkd.generators.base import log_prior, standard_normal

STDDEV = 0.5  # within a class, on a scale from -1 to 1


@dataclass(frozen=True)
class ClassMeansKind(GeneratorKind):
    """The statistics that each client computes, and how the server fits them."""

    name = "class_means"
    reveals = "class sizes and per-class sums of each column"
    input_types = ("table",)
    class_array = "sums"

    schema: DataSchema  # A field with this name gets the job's schema.

    @property
    def bounds(self):
        """The minimum and the maximum of each column, shape (2, num_columns)."""
        return np.array([column.bounds for column in self.schema.fields]).T

    @property
    def width(self):
        """The number of values per class."""
        return 1 + len(self.schema.fields)  # the class size, and one sum per column

    @property
    def unit(self):
        """The integer that stands for 1."""
        return int(SENSITIVITY / self.width**0.5)  # so that a row's norm is at most SENSITIVITY

    @property
    def shapes(self):
        """The arrays that a client sends."""
        return {"sums": (self.num_classes, self.width)}

    @property
    def parameter_shapes(self):
        """The fitted arrays. "signal" is the fraction of class differences that is not noise."""
        means = (self.num_classes, self.width - 1)
        return {"class_counts": (self.num_classes,), "signal": (), "means": means}

    @property
    def size_weights(self):
        """The weights that turn a row of ``class_array`` into that class's size."""
        return np.eye(self.width)[0] / self.unit

    @property
    def perturbation_stddev(self):
        """The noise that a client adds without differential privacy."""
        return self.unit  # Without DP, the noise in each value is as large as one row.

    def scale(self, rows):
        """Map the rows to the range from -1 to 1, shape (num_rows, num_columns)."""
        low, high = self.bounds
        return np.nan_to_num(2 * (rows.numbers - low) / (high - low) - 1).clip(-1, 1)

    def _compute(self, inputs, weights):
        values = np.column_stack([np.ones(len(inputs)), self.scale(inputs)])
        return {"sums": weights.sum_by_class(np.rint(self.unit * values))}

    def _fit(self, total, stddev):
        counts = (total["sums"] @ self.size_weights).clip(0)
        means = total["sums"][:, 1:] / self.unit / counts.clip(1)[:, None]
        return {"class_counts": counts, "signal": np.array(1.0), "means": means}

    def build(self, parameters):
        """Return the generator with these fitted parameters."""
        return ClassMeansGenerator(self, parameters)


class ClassMeansGenerator(Generator):
    """Draws the transfer set, and classifies it to give the initial student its labels."""

    @property
    def _sample_width(self):
        return self.kind.width

    def _sample(self, labels, rng):
        means = self.parameters["means"][labels]
        scaled = (means + STDDEV * standard_normal(rng, means.shape)).clip(-1, 1)
        low, high = self.kind.bounds
        columns = (low + (scaled + 1) / 2 * (high - low)).T
        return TableRows.from_arrays(dict(zip(self.kind.schema.names, columns, strict=True)))

    def _logits(self, inputs):
        errors = self.kind.scale(inputs)[:, None] - self.parameters["means"]
        return log_prior(self.class_counts) - np.square(errors).sum(axis=2) / (2 * STDDEV**2)
