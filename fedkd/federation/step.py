"""A client's :class:`Step`, and the :class:`Input` that the server sends for it."""

import math
from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass, field
from functools import partial
from typing import Any, Literal

import numpy as np

from fedkd.data.types.storage import fingerprint
from fedkd.federation.protocol.input_encoding import (
    flatten_arrays,
    pack_shapes,
    unpack_arrays,
    unpack_shapes,
)
from fedkd.federation.releases.base import WITHOUT_MECHANISM, Protections, describe_threshold
from fedkd.federation.releases.replies import StepReceipt
from fedkd.federation.releases.statistic import Shapes
from fedkd.federation.releases.steps import (
    Scalars,
    StepRelease,
    Values,
)
from fedkd.federation.requests import RequestSpec
from fedkd.models.spec import ModelSpec


@dataclass(frozen=True)
class Input:
    """The declaration of a value that the server sends to clients, such as soft labels.

    A client accepts only one value per name and round, so that the server cannot probe its data by
    repeating a step with other values.

    Attributes:
        name: The name under which the server sends it.
        round: The round in which the server sends it. Steps of later rounds can read it too.
        shapes: The shapes of its arrays, whose values must be finite. None stands for the weights
            of the job's student.
        dtype: The precision in which the arrays are sent, or "uint8" for bytes.
        at_most: Whether ``shapes`` are upper bounds, since the sizes are not known at approval.
        check: Takes the arrays as they arrive, and raises ``ReleaseError`` to refuse them.
        per_client: Whether each client gets its own value, from ``send(..., to=client)``. This
            rules out secure aggregation.
    """

    name: str
    round: int
    shapes: Shapes | None = None
    _: KW_ONLY
    dtype: Literal["float16", "float32", "float64", "uint8"] = "float64"
    at_most: bool = False
    check: Callable[[Values], None] | None = None
    per_client: bool = False

    @property
    def num_bytes(self) -> int:
        """The largest size of the encoded arrays, or 0 if the input is the student."""
        shapes = self.shapes or {}
        header = pack_shapes(shapes) if self.at_most else b""
        return len(header) + np.dtype(self.dtype).itemsize * sum(map(math.prod, shapes.values()))

    @property
    def is_student(self) -> bool:
        """Whether the input consists of the student's weights."""
        return self.shapes is None

    def encode(self, arrays: Any) -> bytes:
        """Serialize arrays for sending, or raise ``ReleaseError`` if they do not fit the input."""
        shapes = self.shapes or {}
        header = b""
        if self.at_most:
            shapes = {name: np.shape(arrays.get(name)) for name in shapes}
            header = pack_shapes(shapes)
        data = header + flatten_arrays(arrays, shapes).astype(self.dtype).tobytes()
        self.decode(data)
        return data

    def decode(self, data: bytes) -> Values:
        """Return the arrays in untrusted ``data``, or raise ``ReleaseError`` if it is invalid."""
        shapes = self.shapes or {}
        if self.at_most:
            shapes, data = unpack_shapes(data, shapes)
        return unpack_arrays(data, shapes, self.dtype)


@dataclass(frozen=True)
class Step:
    """The declaration of one computation on a client in one round, and of what it sends back.

    A client runs a step once, and answers a repeated request with the stored result. A later round
    deletes large ``Sums`` and replaced teachers, and the client then refuses requests for those.

    Attributes:
        name: A lowercase identifier. Steps of one name may differ only in their round, inputs and
            sizes, because a client accepts or declines them together.
        round: The round, for progress and traffic. Any numbering from 0 will do.
        compute: Called as ``compute(site, **inputs)``, and returns the release's arrays by name.
            The steps that the runtime adds for the job's statistics and final student have none,
            and neither has a step that releases ``VoteSums``.
        release: The type and shapes of what leaves the client, such as ``Sums`` or ``Predictions``.
            With None, the client only confirms that it has taken the step.
        reveals: What the release contains and can reveal, as a noun phrase for the operator.
        min_people: The number of people who must use a word for the release to have it, if the
            step has such a threshold. The operator is told the larger of this and the client's
            ``min_document_frequency``, so ``compute`` must also obey ``site.data.min_frequency``.
        inputs: The values from the server that ``compute`` gets, by the name of its argument. Each
            arrives as a dictionary of read-only arrays, or as a ``ReceivedStudent``.
        check: Takes the same inputs as ``compute``, without the site, and raises ``ReleaseError``
            if they do not fit together.
        after: The name of any step of the same round whose function must have run before.
        individual: Whether the server needs each client's release, which rules out secure
            aggregation. Only such a step can be gathered.
        required: Whether the run stops, to be resumed later, if too few clients reply. Otherwise,
            the step then has an empty total.
        weighted: Whether the step reads ``site.share``, the client's fraction of the samples.
        holds_out: Whether the step needs validation samples, which the client then keeps out of all
            training.
        on_teacher: Whether it gets a :class:`~fedkd.algorithms.Teacher` in place of the
            site. It then only post-processes what the policy's mechanism has protected. Such steps
            come from ``teacher_steps`` and ``codistillation_step``.
        keeps_state: Whether the step uses state that lasts from round to round, such as
            ``site.model`` or ``site.state_dir``.
        trains: Whether it trains a model, for estimates of cost and for Ray's resources.
        epochs: The number of epochs that the step trains for, if the job's settings choose it.
        reads_embeddings: Whether it reads ``record.embedding``.
        budget_weight: The steps with ``ClippedSums`` divide their DP budget in proportion to this.
        statistics_share: Set this below 1 to share one DP budget with the statistics behind the
            generator's classifier. The statistics keep this fraction, and the noisy steps divide
            the rest. See ``Algorithm.student_source``.
        consent: Entries that it needs in a policy's ``allow`` list. A plugin's step always needs
            "ALGORITHM.STEP" as well, such as "fd.class_means".
        supports: Takes the settings of a client's model, and returns whether that model can take
            the step. By default, any model can, except that a step that ``trains`` and
            ``keeps_state`` needs one that learns by gradient descent.

    Example:
        >>> import numpy as np
        >>> from fedkd.federation.releases.steps import ClippedSums
        >>> def count(record):
        ...     return {"sizes": np.eye(3)[record.label]}
        >>> sizes = ClippedSums({"sizes": (3,)}, max_norm=1)
        >>> Step("sizes", 1, count, sizes, reveals="the class sizes").num_queries
        1
    """

    name: str
    round: int
    compute: Callable[..., Mapping[str, Any] | None] | None
    release: StepRelease | None = None
    _: KW_ONLY
    reveals: str = ""
    min_people: int | None = None
    inputs: Mapping[str, Input] = field(default_factory=dict)
    check: Callable[..., None] | None = None
    after: str = ""
    individual: bool = False
    required: bool = True
    weighted: bool = False
    holds_out: bool = False
    on_teacher: bool = False
    keeps_state: bool = False
    trains: bool = False
    epochs: int = 0
    reads_embeddings: bool = False
    budget_weight: float = 1.0
    statistics_share: float = 1.0
    consent: tuple[str, ...] = ()
    supports: Callable[[ModelSpec], bool] | None = None

    def describe(self, min_document_frequency: int) -> str:
        """Say what the release ``reveals`` at a client with this setting in its policy."""
        return describe_threshold(self.reveals, self.min_people, min_document_frequency)

    @property
    def function(self) -> object:
        """The step's ``compute``, without any arguments that ``functools.partial`` has bound."""
        return self.compute.func if type(self.compute) is partial else self.compute

    @property
    def has_own_entry(self) -> bool:
        """Whether a client's ``allow`` list must name this very step, as "ALGORITHM.STEP"."""
        return any("." in entry for entry in self.consent)

    @property
    def protections(self) -> Protections:
        """The types of privacy mechanism under which a client may take the step."""
        if self.on_teacher and self.release:
            return self.release.protections
        # Nothing bounds one record's effect on a function that sees all samples. DP thus rules out
        # such a step even without a release, since its failure or delay could reveal a record.
        if self.release is None:
            return WITHOUT_MECHANISM
        return self.release.protections

    @property
    def spec(self) -> RequestSpec:
        """The types of reply that the step may have, and whether they can spend privacy budget."""
        replies = self.release.replies if self.release else (StepReceipt,)
        has_arrays = self.release is not None and not isinstance(self.release, Scalars)
        return RequestSpec((), replies, spends_budget=has_arrays)

    @property
    def num_queries(self) -> int:
        """What the step counts toward a policy's ``max_queries``. A sum counts as one query."""
        return len(self.release.rows) if self.release else 0

    @property
    def changes_teacher(self) -> bool:
        """Whether the step gives the client a new teacher for this round and the later ones."""
        return self.on_teacher and self.keeps_state

    @property
    def uses_student(self) -> bool:
        """Whether the student is among its inputs."""
        return any(slot.is_student for slot in self.inputs.values())

    @property
    def has_per_client_inputs(self) -> bool:
        """Whether the server may give each client other values."""
        return any(slot.per_client for slot in self.inputs.values())

    def digest(self, hash_of: Callable[[Input], str], queries_id: str, total_samples: int) -> str:
        """Hash all that the server chose for this step. The clients of a secure sum sign it.

        The signatures prove that all clients got the same inputs. Otherwise, the server could send
        all but one client inputs for which it knows the outputs, and subtract these from the sum to
        read the remaining client's release (Pasquini et al., 2022).

        Args:
            hash_of: Returns the hash of an input's value.
            queries_id: The fingerprint of the queries.
            total_samples: The size of all clients in a ``weighted`` step, or else 0.
        """
        hashes = map(hash_of, self.inputs.values())
        return fingerprint([self.name, str(self.round), queries_id, str(total_samples), *hashes])
