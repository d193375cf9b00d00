"""Deployment setup that classification and topic modeling share, for one seed of a job."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from fedkd.app.scenario.sections import BaseScenario
from fedkd.data.samples import Samples
from fedkd.data.split.federated_data import PublicSets
from fedkd.federation.client_settings import ClientSettings, PrivateFile
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.protocol.job import PublicData
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.step import Step


@dataclass(frozen=True)
class ServerSetup[ScenarioT: BaseScenario](ABC):
    """Setup of a deployed server. Each task adds its own public data and files.

    Attributes:
        scenario: The scenario to deploy.
        public: The transfer set and the server's test set, with any labels.
    """

    scenario: ScenarioT
    public: PublicSets

    def public_data(self) -> PublicData:
        """Return the data that the job delivers to the clients: only samples declared public.

        The test set stays here, since it may be held out from private data. So do the transfer
        set's labels. If that set is sampled, the job has only its template.
        """
        transfer = self.public.transfer.inputs
        if self.public.is_sampled:
            transfer = transfer[:0]
        return PublicData(
            class_names=self.public.class_names,
            transfer=transfer,
            test=transfer[:0],
            num_augmented=self.public.num_augmented,
            **self._task_data(),
        )

    @abstractmethod
    def prepare(self, folder: RunDirectory) -> Sequence[str]:
        """Validate the student, precompute the server's inputs and return any warnings."""

    @abstractmethod
    def _task_data(self) -> Mapping[str, Any]:
        """Return the fields of :class:`PublicData` that only this task uses."""


class ClientSetup[ScenarioT: BaseScenario](ABC):
    """Setup of a deployed client. Each task reads its own data and declares its own queries.

    Args:
        scenario: The job's validated scenario.
        settings: The client's own ``client.toml``.
        public: The public inputs that the job delivers for this seed.
    """

    def __init__(self, scenario: ScenarioT, settings: ClientSettings, public: PublicData) -> None:
        self.scenario = scenario
        self.settings = settings
        self.public = public

    @property
    @abstractmethod
    def num_queries(self) -> int:
        """Number of predictions that per-prediction DP noise must cover."""

    @property
    @abstractmethod
    def teacher_inputs(self) -> object:
        """JSON values outside of the client's configuration that the teacher depends on."""

    @abstractmethod
    def read_private(self, file: PrivateFile) -> tuple[Samples, Sequence[str], Sequence[int]]:
        """Load a private dataset, or raise ``DataError``.

        Returns:
            The samples, data quality warnings, and each sample's row in the file, if it is known.
        """

    @abstractmethod
    def check(self, policy: PrivacyPolicy) -> None:
        """Raise ``PolicyError`` if the client's policy or teacher does not suit the task."""

    @abstractmethod
    def check_packages(self, *, gets_students: bool) -> None:
        """Raise ``ModelError`` if this client lacks an extra that the job needs."""

    def warnings(self, policy: PrivacyPolicy) -> Iterable[str]:
        """Return notes on the teacher for the operator who reviews the job."""
        return ()

    @abstractmethod
    def step_sizes(self, policy: PrivacyPolicy, total_samples: int) -> Callable[[Step], int]:
        """Return a function from a step to its arrays' bytes, given all clients' agreed size."""

    @abstractmethod
    def check_teacher(self) -> Sequence[str]:
        """Load the models that the client runs on its data, and return any warnings.

        Relative paths are read from the working directory, which must be the client's.

        Raises:
            FedkdError: If the teacher is invalid, cannot be loaded or cannot predict the queries.
        """
