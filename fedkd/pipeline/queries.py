"""The queries of a run, and warnings about synthetic ones."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median_low
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice
from fedkd.generators.base import Generator
from fedkd.generators.tables.kind import TableKind
from fedkd.generators.tables.shares import divide_noise, summed_scales

MIN_PEOPLE_PER_CLIENT = 2  # With Poisson counts, a seventh of a class is then alone at a client.
MIN_SHARING_GAIN = 2  # Masks cost too much to recommend, unless they at least halve the noise.
NOISE_SYMPTOMS = ("weak_signal", "thin_columns", "absent_classes")  # `site_noise` replaces them.


@dataclass(frozen=True)
class Queries:
    """The samples that teachers predict, and the classifier that the statistics give.

    Attributes:
        samples: The transfer set.
        generator: The generator, if one was fitted to statistics.
        num_private: Total training set size behind those statistics, if it is known.
        featurize: For a generator that ``reads_features``, maps samples to their frozen features.
            By default, the samples are the features.
        is_drawn: Whether the generator drew the samples, and so with the pooled class frequencies.
    """

    samples: Any
    generator: Generator | None = None
    num_private: int | None = None
    featurize: Callable[[Any], AnyArray] | None = field(default=None, repr=False)
    is_drawn: bool = False

    def classify(self, samples: Any) -> Float64Array:
        """Return the generator's probabilities for any samples, (num_samples, num_classes)."""
        assert self.generator is not None, "there are no statistics"
        if self.generator.kind.reads_features:
            samples = self.embed(samples)
        return self.generator.predict_proba(samples)

    def embed(self, samples: Any) -> AnyArray:
        """Return the frozen features that the generator reads, shape (num_samples, dim)."""
        return np.asarray(self.featurize(samples) if self.featurize else samples)


def check_site_noise(
    generator: Generator,
    total: Mapping[str, AnyArray],
    stddev: float,
    sizes: Mapping[str, int],
    *,
    num_sharing: int,
    declining: Sequence[str] = (),
) -> Notice | None:
    """Warn if the clients' own noise drowns a typical class, and sharing would remove most of it.

    Args:
        generator: A table's generator.
        total: The statistics that it was fitted to, in which each client has added all of its noise
            and none has DP.
        stddev: Standard deviation of the noise in each of these values.
        sizes: Each client's number of samples, by name.
        num_sharing: How many of them would together add the noise of one, in a masked sum.
        declining: The clients that declined to share it, although the sum was masked.
    """
    kind = generator.kind
    assert isinstance(kind, TableKind)
    if num_sharing == 1:
        return None
    num_people, weighted = kind.estimate_people(total)
    noise = stddev / kind.unit * num_people / weighted  # in people
    shares = divide_noise(sizes, num_sharing).values()
    weight, scale = summed_scales(shares, num_people, kind.num_classes)
    shared = scale * kind.perturbation_stddev / kind.unit / weight
    class_size = float(median_low(generator.class_counts.tolist()))
    if class_size >= kind.samples_per_noise * noise or noise < MIN_SHARING_GAIN * shared:
        return None
    remedy = "With `privacy.secure_aggregation = true`, the sites can share that noise"
    if declining:
        remedy = (
            f"If {format_truncated(declining)} added 'shared_noise' to `allow`, the sites would "
            "share that noise"
        )
    text = (
        f"The noise of the {len(sizes)} sites limits the statistics: each count in their sum is "
        f"off by about {noise:.0f} people, and a typical class has {class_size:.0f}. The rounds "
        "often make up for most of that, so compare the scores before you change anything. "
        f"{remedy}, which leaves about {shared:.0f}. Public rows in `data.transfer.source` need no "
        "statistics at all."
    )
    if not declining:
        text += (
            " Secure aggregation gives up the defenses against dishonest sites (clipping, robust "
            "rules and `algorithm.bounded`), and needs the same sites in every round."
        )
    return Notice(text, code="site_noise", noise=noise, shared_noise=shared, clients=[*declining])


def check_scattered_classes(
    generator: Generator, class_names: Sequence[str], num_clients: int
) -> Iterator[Notice]:
    """Name the classes whose people may often be the only one of their class at a client.

    Args:
        generator: A generator fitted to statistics without DP.
        class_names: The name of each class.
        num_clients: The number of clients in the statistics.
    """
    pairs = zip(class_names, generator.class_counts, strict=True)
    names = [name for name, count in pairs if 0 < count < MIN_PEOPLE_PER_CLIENT * num_clients]
    if names:
        text = (
            f"These classes average fewer than {MIN_PEOPLE_PER_CLIENT} people per site: "
            f"{format_truncated([f'“{name}”' for name in names])}. A site's statistics do not "
            "describe its only person of a class, so they may understate effects, or reflect only "
            "how the sites differ. Merge small sites, or set `privacy.epsilon` and "
            "`privacy.secure_aggregation`, which count every person."
        )
        yield Notice(text, code="scattered_classes", classes=names)
