"""Run a step's function on the private data, once, and check its result against the declaration.

A *site* is the object that an algorithm's step function gets as its first argument. It gives access
to the client's samples, model and state. :mod:`clients.step_runner` creates a :class:`LocalSite`
for each request, and adds any noise and masks to the values that it returns. The result is stored,
so that all chunks and retries of a step come from the same values.

A step with ``ClippedSums`` gets one record at a time instead of the site. Clipping each record's
result bounds the sensitivity for DP.
"""

import secrets
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array, FloatArray, Int64Array
from fedkd._utils.disk import is_disk_error
from fedkd._utils.files import read_json, write_array, write_json
from fedkd._utils.gradient_steps import UNKNOWN, count_steps, step_counter
from fedkd._utils.remote_files import fetch
from fedkd._utils.seeds import derive_seed
from fedkd.algorithms import check_stateless
from fedkd.data.samples import Samples
from fedkd.data.types.base import Inputs
from fedkd.data.types.storage import fingerprint
from fedkd.errors import DataError, FedkdError, PolicyError, ReleaseError, ScenarioError
from fedkd.federation.client_config import CLIENT_CONFIG_FILE
from fedkd.federation.facts import Facts
from fedkd.federation.privacy.secure_aggregation.terms import NO_HISTORY
from fedkd.federation.protocol.encoding import probability_dtype
from fedkd.federation.protocol.input_encoding import flatten_arrays
from fedkd.federation.protocol.messages import DISCLOSED_ERRORS
from fedkd.federation.records import Records
from fedkd.federation.releases.predictions import Probabilities
from fedkd.federation.releases.public_features import frozen_features
from fedkd.federation.releases.steps import NORM_SLACK, Predictions, Sums, VoteSums
from fedkd.federation.run_directory import MODEL_DIR, STEPS_DIR
from fedkd.federation.step import Input, Step
from fedkd.models import parse_teacher
from fedkd.models.base import ModelConfig, TrainableModel
from fedkd.models.determinism import fork_rng, single_thread
from fedkd.models.training.divergence import check_divergence
from fedkd.pipeline.client_model import ClientModel
from fedkd.pipeline.local_data import LocalData

from .client import Client
from .public_sets import public_fingerprint, query_rows, read_template
from .received_inputs import input_hash, load_input
from .refusals import ERROR_LOG_FILE, log_error
from .state import STATE_DIR, VALUES_FILE, StepState, out_of_order_error, publish_model, step_dir
from .teachers.cached_stages import cached_step

_REQUEST_FILE = "request.json"


@dataclass(frozen=True)
class LocalSite:
    """A client's private data and state, as one step sees them.

    :class:`fedkd.federation.client_view.Site` documents the members that step functions may use.
    The others, such as :meth:`pin` and :meth:`values`, are for the step runner.

    Attributes:
        client: The client.
        step: The step that the client is taking.
        total_samples: The size of all clients that take a weighted step, or else 0.
    """

    client: Client
    step: Step
    total_samples: int = 0
    _scope: ExitStack = field(default_factory=ExitStack, init=False, repr=False, compare=False)

    @property
    def facts(self) -> Facts:
        """The job's public sizes and schema."""
        assert self.client.config.algorithm is not None
        return self.client.config.algorithm.facts

    @cached_property
    def data(self) -> LocalData:
        """The private samples."""
        return self.client.local_data()

    @property
    def queries(self) -> Inputs:
        """The queries that the step predicts on, or else all of them."""
        self._require("needs_queries", self.facts.num_queries > 0)
        release = self.step.release
        if isinstance(release, Predictions):
            return query_rows(self.client.folder, self.client.config, release.rows)
        return self.client.public_inputs("transfer")

    @property
    def teacher(self) -> ModelConfig:
        """The settings of the client's own model."""
        return parse_teacher(self.client.config.teacher, "teacher")

    @cached_property
    def model(self) -> ClientModel:
        """The client's own model, which is saved when the step ends."""
        self._require("keeps_state", self.step.keeps_state)
        settings = self.teacher
        if not isinstance(settings, TrainableModel):
            message = "$key is $value, but `site.model` must learn by gradient descent."
            raise DataError(message, key="teacher.model", value=settings.model, code="step_failed")
        prepared_at = (self.client.folder / CLIENT_CONFIG_FILE).stat().st_mtime_ns
        return ClientModel(
            settings,
            self.data,
            self.client.config.class_names,
            self.client.folder / MODEL_DIR,
            self.seed(f"model in {self.step.name}"),
            self.client.public_inputs("transfer") if self.facts.num_queries else (),
            self.cache_dir,
            scope=self._scope,
            simulation_id=None if self.client.config.deployed else prepared_at,
        )

    @property
    def share(self) -> float:
        """The client's fraction of the samples of all clients that take this weighted step."""
        self._require("weighted", self.step.weighted)
        return min(1.0, self.client.capped_samples / self.total_samples)

    @property
    def state_dir(self) -> Path:
        """The directory of the files that the step inherits and leaves."""
        self._require("keeps_state", self.step.keeps_state)
        return self._folder / STATE_DIR

    @property
    def cache_dir(self) -> Path:
        """The directory for the features of frozen encoders."""
        return self.client.cache_dir

    @property
    def public_cache_dir(self) -> Path:
        """The directory for the features of the queries."""
        return self.client.public_cache_dir

    def seed(self, purpose: str, *, secret: bool = False) -> int:
        """Derive a seed for this run, client and round. A deployed client stores a secret one."""
        config = self.client.config
        if secret and config.deployed:
            # A float64 holds 53 bits exactly.
            return int(
                self.cached(
                    f"seed of {purpose} in round {self.step.round}",
                    lambda: np.array(float(secrets.randbelow(2**53))),
                )
            )
        return derive_seed(config.seed, config.name, self.step.round, purpose)

    def cached(self, key: str, compute: Callable[[], Float64Array]) -> Float64Array:
        """Compute an array once per key, version of the data and rule for rare features."""
        client = self.client
        name = fingerprint([key, client.data_hash, str(client.min_document_frequency)])
        file = fetch(client.folder / STEPS_DIR / "cached" / f"{name}.npy")
        if not file.is_file():
            write_array(file, compute())
        return np.asarray(np.load(file, allow_pickle=False))

    def log(self, error: Exception) -> None:
        """Record an error for the operator."""
        log_error(self.client, error)

    @cached_property
    def queries_id(self) -> str:
        """The fingerprint of the queries, or of their type and schema if there are none."""
        client = self.client
        if self.facts.num_queries or not client.config.sampling:
            return public_fingerprint(client.folder, client.config, "transfer")
        return read_template(client.folder, client.config).id

    @cached_property
    def digest(self) -> str:
        """The hash of the step and the server's choices for it: inputs, queries and total size.

        Reading it raises ``ReleaseError`` if an input has not arrived.
        """
        hash_of = partial(input_hash, self.client)
        return self.step.digest(hash_of, self.queries_id, self.total_samples)

    @property
    def common_digest(self) -> str:
        """The digest that a request cites. It omits the inputs that differ between the clients."""
        digest = self.digest  # It raises unless all inputs have arrived.
        if not self.step.has_per_client_inputs:
            return digest

        def hash_of(slot: Input) -> str:
            return "" if slot.per_client else input_hash(self.client, slot)

        return self.step.digest(hash_of, self.queries_id, self.total_samples)

    @property
    def history(self) -> str:
        """The chained :attr:`digest` of the earlier steps whose state this step inherits."""
        return StepState(self.client, self.step).history if self.step.keeps_state else NO_HISTORY

    def check_ready(self) -> None:
        """Raise ``ReleaseError`` if the step comes too early, or its inputs do not fit together."""
        step = self.step
        if step.after and not fetch(self._folder.with_name(step.after) / VALUES_FILE).is_file():
            message = "This client must first take the step $value."
            raise ReleaseError(message, key="step", value=step.after, code="out_of_order")
        # A pinned request has passed the check, and its inputs may have been deleted since.
        if step.check and not (self._folder / _REQUEST_FILE).is_file():
            with self._scope:
                step.check(**self._load_inputs())

    def pin(self) -> None:
        """Store the step's digest, or raise ``PolicyError`` if an earlier request had another."""
        file = self._folder / _REQUEST_FILE
        if not file.is_file():
            write_json(file, self.digest)
        if read_json(file) != self.digest:
            message = "This client takes each step once, so $key cannot change."
            raise PolicyError(message, key="total_samples")

    def values(self) -> Float64Array:
        """Take the step unless it is finished, and return its arrays, shape (num_values,).

        Raises:
            PolicyError: If it keeps state, and a later such step has begun, or if a later round has
                deleted its inputs or its result.
            DataError: If its function returns other arrays than it declares.
        """
        step = self.step
        file = self._folder / VALUES_FILE

        def compute() -> None:
            values = self._compute()
            # `model` is a cached property, so this tests whether the step has used the model. The
            # step may have trained it in its own loop, so check for divergence here.
            if "model" in vars(self):
                # The network is loaded here if the step has only read the model's labels.
                with self._scope:
                    check_divergence(self.model.classifier.module)
                    self.model.save(self._folder / MODEL_DIR)
            self._save_step_count()
            write_array(file, values)

        if not file.is_file():
            if step.keeps_state:
                StepState(self.client, step).advance(self.digest, compute)
            elif step.trains and not isinstance(step.release, Sums):  # Sums may be whole models.
                cached_step(self.client, file, compute, self.digest)
            else:
                compute()
        if not file.stat().st_size:
            raise out_of_order_error("step", step.name)
        publish_model(self.client, self._folder)
        return np.asarray(np.load(file, allow_pickle=False), np.float64).ravel()

    @single_thread()
    def summary(self) -> Float64Array:
        """Return what masked predictions send beside the probabilities, shape (1,) or (0,)."""
        release = self.step.release
        if not isinstance(release, Predictions) or (summarize := release.summarize) is None:
            return np.empty(0)

        def compute() -> Float64Array:
            probs = self.values().reshape(len(release.rows), -1)
            with self._scope:
                return np.array([summarize(probs, self.queries, **self._load_inputs())])

        return self.cached(f"summary of {self.digest}", compute)

    def _save_step_count(self) -> None:
        """Log the gradient steps, as unknown if the step seems to train without an optimizer."""
        counter = step_counter()
        has_own_loop = "model" in vars(self) and self.model.is_module_used
        may_update_by_hand = has_own_loop and not counter.has_torch_optimizer
        if may_update_by_hand or (self.step.trains and not counter.total):
            count_steps(UNKNOWN)
        counter.save()

    @single_thread()
    def clipped_sum(self, samples: Samples) -> Int64Array:
        """Return the sum of each record's clipped terms, shape (num_values,)."""
        queries = self.queries if isinstance(self.step.release, VoteSums) else None
        records = Records(samples, self.facts, queries, self._embed)
        with self._scope:
            total, failure = records.clipped_sum(self.step, self._load_inputs())
        try:
            check_stateless(self.client.config)
        except ScenarioError as error:
            failure = error
        if failure is not None:
            if not (self.client.config.deployed and self.client.policy.protected_unit):
                raise self._failed(failure) from failure
            # The server could craft inputs that fail on one record, and detect it by the refusal.
            # Only log the error, and let the record count as zero.
            self.log(failure)
        return total

    def _embed(self, inputs: Inputs) -> Float32Array:
        """Return the frozen features of private samples, shape (num_samples, dim)."""
        return frozen_features(self.client.feature_model, inputs[:0], inputs, self.cache_dir)

    def _load_inputs(self) -> dict[str, object]:
        slots = self.step.inputs.items()
        return {name: load_input(self.client, slot, self._scope) for name, slot in slots}

    def _bind_inputs(self) -> Callable[[object], Any]:
        assert self.step.compute is not None, "the schedule requires it"
        return partial(self.step.compute, **self._load_inputs())

    @single_thread()
    def _compute(self) -> FloatArray:
        release = self.step.release
        # The server knows the run's seed, so it could subtract any noise that a step draws from it.
        is_deployed = self.client.config.deployed
        seed = secrets.randbelow(2**63) if is_deployed else self.seed(f"torch in {self.step.name}")
        compute = self._bind_inputs()
        try:
            with fork_rng(seed), self._scope:
                arrays = compute(self)
            check_stateless(self.client.config)
            if isinstance(release, Sums):
                return self._bounded(flatten_arrays(arrays, release.shapes), release)
            if not isinstance(release, Predictions):
                return np.empty(0)
            shape = (len(release.rows), release.width or self.facts.num_classes)
            probs = flatten_arrays(arrays, {"probs": shape}).reshape(shape).astype(np.float32)
            Probabilities().check_values({"probs": probs})
            # In the shape and precision that the server stores, a simulation needs only one copy.
            return probs.astype(probability_dtype(self.client.config.encoding))
        # Errors of these types are sent to the server, but a step's message may quote private data.
        # Convert them to a type that a deployed client withholds.
        except DISCLOSED_ERRORS as error:
            raise self._failed(error) from error
        except Exception as error:
            if isinstance(error, FedkdError) or is_disk_error(error):
                raise
            raise self._failed(error) from error

    def _bounded(self, values: Float64Array, release: Sums) -> Float64Array:
        """Keep sums within the range that the client's public size allows."""
        if release.is_modular:
            return values
        size = max(self.client.num_samples, 1)
        norm = float(np.linalg.norm(values)) / size
        # Larger values could overflow a masked sum. The negated test also rejects NaN.
        if not norm <= NORM_SLACK * release.max_norm:
            message = f"The sums have a norm of {norm:.3g} per sample, but $key is $value."
            raise ReleaseError(message, key="max_norm", value=release.max_norm)
        largest = 2.0**62 * release.precision if release.precision else np.finfo(np.float32).max
        if np.abs(values).max() > largest:
            message = f"The sums exceed {largest:.3g}, the most that $key = $value can represent."
            raise ReleaseError(message, key="precision", value=release.precision)
        # The server checks sums against the declared size, so scale them down if the data has grown
        # beyond it.
        return values * min(1.0, (self.client.num_teacher_samples or size) / size)

    def _failed(self, error: Exception) -> DataError:
        """Wrap a step's exception with its traceback, in an error that deployed clients redact."""
        if not self.client.config.deployed:
            self.log(error)
        reason = str(error) if isinstance(error, FedkdError) else repr(error)
        frames = traceback.extract_tb(error.__traceback__)[1:]
        calls = " > ".join(f"{Path(f.filename).name}:{f.lineno} in {f.name}" for f in frames)
        message = f"The step $value failed: {reason} (traceback: {calls})."
        hint = f"See {ERROR_LOG_FILE} in the client's directory."
        return DataError(message, value=self.step.name, code="step_failed", hint=hint)

    def _require(self, option: str, is_declared: bool) -> None:
        """Raise ``DataError`` if a step uses a feature without declaring its ``option``."""
        if not is_declared:
            message = "The step $value reads what its algorithm must declare by setting $key."
            raise DataError(message, key=option, value=self.step.name, code="step_failed")

    @cached_property
    def _folder(self) -> Path:
        return step_dir(self.client, self.step)
