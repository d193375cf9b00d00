"""A node's data and settings, and the client directory that is written from them."""

import logging
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path
from typing import Any

import tomli_w

from fedkd._utils.file_access import foreign_file_error
from fedkd._utils.file_system import check_file_system
from fedkd._utils.files import write_text
from fedkd._utils.format_version import MARKER_FILE, write_marker
from fedkd._utils.locks import file_lock
from fedkd._utils.permissions import (
    is_private_dir,
    make_private_dir,
)
from fedkd._utils.session import SESSION_MODULE, current_session
from fedkd.app.binding.python_data import Table
from fedkd.app.binding.python_inputs import ScenarioLike, merge_settings
from fedkd.app.binding.python_models import bind_modules, bind_teachers
from fedkd.app.deploy.approval.data_version import current_version, load_settings, refresh_data
from fedkd.app.deploy.approval.decisions import approve_job, approved_jobs, pending_jobs
from fedkd.app.deploy.certificates import make_node_key
from fedkd.app.deploy.reply_times import coarse_approval_time
from fedkd.app.scenario.config import Scenario, TopicScenario
from fedkd.cache.keys import digest
from fedkd.data.catalog.recipes import bundled_schema
from fedkd.data.config import ReaderConfig
from fedkd.data.objects.arrow_tables import to_arrow
from fedkd.data.objects.conversion import GROUPS, is_labeled, to_client_frame
from fedkd.data.objects.snapshots import save_source
from fedkd.data.readers.sources import ResolvedSource
from fedkd.data.schema import DataSchema
from fedkd.errors import ArgumentError, DataError, DeployError, PolicyError
from fedkd.federation.agreement import check_agreement
from fedkd.federation.deployment_settings import CLIENT_FILE, STATE_DIR
from fedkd.federation.privacy.policy import POLICY_FILE
from fedkd.federation.protocol.job import JOB_FILE, Job
from fedkd.federation.protocol.roster import ROSTER_FILE, Roster, RosterEntry
from fedkd.federation.protocol.signatures import NODE_KEY_FILE, PEERS_DIR, public_key
from fedkd.flower.job import ADMITTED, NEW_RUN_HINT, JobDraft, open_settings
from fedkd.flower.modules import shared_fingerprint
from fedkd.models import filter_settings, is_pretrained

logger = logging.getLogger("flwr.fedkd")

_LOCK_FILE = ".join.lock"
_PRIVATE_DIR = "private"


class JoinError(PolicyError):
    """A refusal that depends on no private data, so the server may read it."""


@dataclass(frozen=True, eq=False)
class Node:
    """One client of a Flower app: its settings, private data, teacher and privacy policy.

    Giving a node a scenario approves it. So never build these arguments from Flower's
    ``run_config`` or a message, which the server chooses.

    Args:
        scenario: The node's own copy of the argument of :func:`run_server`.
        data: The private samples, as a DataFrame or Dataset with the scenario's input, label and
            group columns, or as arrays ``(X, y)`` or ``(X, y, groups)``. A trained ``teacher``
            needs none to predict public samples.
        name: The client's name, which is unique in the federation.
        folder: A private directory for the node's secret keys, its ledger and a copy of its data.
            Use the same one in every run, since it records the privacy budget that is spent.
        num_samples: The training set size to tell the server and the other nodes, in people with
            person-level DP. Under DP, round it.
        policy: The keys of a ``policy.toml``. It needs ``epsilon`` or ``allow_without_dp``.
        teacher: A model type, a dict of ``[teacher]`` keys, a module factory or an estimator to
            train, or a fitted classifier or prediction function. The default is the scenario's.
        test: Samples like ``data``, on which the node evaluates if its policy allows that.
    """

    scenario: ScenarioLike = field(repr=False)
    data: Any = field(default=None, repr=False)
    _: KW_ONLY
    name: str
    folder: str | Path
    num_samples: int
    policy: Mapping[str, Any]
    teacher: Any = field(default=None, repr=False)
    test: Any = field(default=None, repr=False)


class NodeDirectory:
    """Keeps a :class:`Node` as the directory of a deployed client.

    Attributes:
        root: The directory, which has the ``client.toml``.
        state: Its subdirectory of jobs, teachers and the ledger.
    """

    def __init__(self, node: Node) -> None:
        self.node = node
        self.root = Path(node.folder).expanduser().resolve()
        self.state = self.root / STATE_DIR

    def enroll(self) -> RosterEntry:
        """Return the node's entry in the roster. The first call creates its key."""
        node = self.node
        key = self.root / NODE_KEY_FILE
        check_file_system(self.root, "folder")
        for path in map(self.root.joinpath, (POLICY_FILE, PEERS_DIR, STATE_DIR, _PRIVATE_DIR)):
            if path.exists() and not (key.is_file() or (self.root / MARKER_FILE).is_file()):
                raise foreign_file_error(path, "Give the node a new `folder`.")
        if not self.root.exists() or is_private_dir(self.root):
            make_private_dir(self.root)
        with file_lock(self.root / _LOCK_FILE):
            if (self.root / CLIENT_FILE).is_file():
                self._check_owner()
            elif not key.is_file():
                write_marker(self.root)
                make_node_key(key, node.name)
        if not is_private_dir(self.root):  # The user may have made it.
            make_private_dir(self.state)
        size = node.num_samples
        return RosterEntry(name=node.name, key=public_key(key), num_samples=size, admitted=ADMITTED)

    def join(self, roster: Roster, job_id: str) -> str:
        """Approve the node's own job with an untrusted roster, and return the name of its run.

        Raises:
            JoinError: If the server has another job, the roster is unacceptable, or the node has
                joined this scenario under another protocol version.
            FedkdError: If the node's settings, policy or data rule the job out.
        """
        if roster.active.get(self.node.name) != self.enroll():
            message = "The roster does not list this node's key and size."
            raise JoinError(message, code="not_in_roster", hint=NEW_RUN_HINT)
        with open_settings(self.node.scenario, {"run.output_dir": self.root}) as values:
            draft = JobDraft.load(values)
            try:
                draft.check_stored_jobs(self.state)
            except DeployError as error:
                raise JoinError(str(error), code=error.code) from None
            job = draft.for_roster(roster)
            if job.id != job_id:
                message = "The server's settings, plugins or public data differ from this node's."
                raise JoinError(message, key="scenario", code="other_job")
            with file_lock(self.root / _LOCK_FILE):
                self._pin_roster(roster, draft.roster_file(self.root))
                self._write_settings(draft, job)
                with coarse_approval_time(self.root):
                    self._approve(job)
        run = f"{job.id}/{draft.seed}"
        check_agreement(self.state, run)  # The operator may have rejected the job.
        return run

    @contextmanager
    def serving(self, run: str) -> Iterator[None]:
        """Make the node's Python objects available to the handlers of a run that it has joined."""
        with open_settings(self.node.scenario):
            self._bind_teacher(run.partition("/")[0])
            yield

    def _check_owner(self) -> None:
        """Never overwrite the settings of another node, or of a ``fedkd deploy`` client."""
        settings = tomllib.loads((self.root / CLIENT_FILE).read_text(encoding="utf-8"))
        if settings["server"] or settings["name"] != self.node.name:
            message = "$key belongs to the client $value."
            raise ArgumentError(message, key="folder", value=settings["name"])

    def _pin_roster(self, roster: Roster, file: Path) -> None:
        """Accept one roster per scenario. With each further one, the server could ask again."""
        if file.is_file() and Roster.read(file) != roster:
            message = "This node has already joined this scenario with another roster."
            raise JoinError(message, code="other_roster", hint=NEW_RUN_HINT)
        roster.write(file)
        roster.write(self.root / ROSTER_FILE)
        roster.write_keys(self.root / PEERS_DIR)

    def _write_settings(self, draft: JobDraft, job: Job) -> None:
        """Write ``client.toml``, ``policy.toml`` and the private data."""
        node = self.node
        scenario = draft.scenario
        index = job.clients.index(node.name)
        data = self._write_data(draft)
        values = {"name": node.name, "server": "", "plugins": draft.plugins, "data": data}
        teacher = self._bind_teacher(job.id)
        if isinstance(scenario, TopicScenario):
            topic_model = scenario.topics.teacher.for_client(index, node.name)
            values["topics"] = teacher or topic_model.model_dump(exclude_none=True)
            if scenario.topics.words_column:
                data["input_columns"] = [scenario.topics.words_column]
        else:
            default = scenario.plan.teacher.for_client(index, node.name)
            teacher = teacher or filter_settings(default.model_dump(exclude_none=True))
            if is_pretrained(teacher.setdefault("model", default.model)):
                teacher.setdefault("num_train_samples", node.num_samples)
            values["teacher"] = teacher
        write_text(self.root / CLIENT_FILE, tomli_w.dumps(values))
        # Any edit of this file withdraws the approvals, so other data or teachers are checked too.
        header = f"# Written by fedkd.flower for the settings {digest(values)}.\n"
        write_text(self.root / POLICY_FILE, header + tomli_w.dumps(node.policy))

    def _write_data(self, draft: JobDraft) -> Table:
        """Save the private samples, and return the ``[data]`` table that reads them."""
        node = self.node
        scenario = draft.scenario
        keys = scenario.data.model_fields_set & ReaderConfig.model_fields.keys()
        data = scenario.data.model_dump(include=keys, by_alias=True, exclude_none=True)
        data["num_samples"] = node.num_samples
        if is_labeled(node.data) and len(node.data) == 3:
            data.setdefault("group_column", GROUPS)  # whether or not the job asks for groups
        if "group_column" in data:
            data["num_people"] = node.num_samples
        elif "group_column" in keys:  # The node's own scenario says that there is none.
            data["group_column"] = False
        if isinstance(scenario, Scenario):
            public = draft.job.public[draft.seed]
            data["input_type"] = public.transfer.name
            if scenario.labels.bins:
                data["bins"] = scenario.labels.bins
            else:
                data["class_names"] = list(public.class_names)
        schema = None
        if "schema" in data:
            data["schema"] = str(bundled_schema(data["schema"]) or data["schema"])
            schema = DataSchema.read(data["schema"])
        root = self.root / _PRIVATE_DIR
        for key, argument, frame in (("path", "data", node.data), ("test", "test", node.test)):
            if frame is not None:
                rows = to_arrow(to_client_frame(frame, argument, data), argument, schema=schema)
                source = ResolvedSource("data", argument, tables={"train": rows})
                data[key] = f"{save_source(source, root)}/train.parquet"
        for file in root.rglob("*.parquet"):
            if str(file) not in data.values():  # It may have records that were deleted since.
                file.unlink()
        return data

    def _bind_teacher(self, job_id: str) -> Table:
        """Return the settings of any own teacher, whose function is added to the session."""
        if self.node.teacher is None:
            return {}
        session = current_session()
        values = merge_settings({"teacher": self.node.teacher}, None)
        bind_teachers(values, session)
        bind_modules(values, session, shared_fingerprint)
        teacher: Table = values["teacher"]
        module, _, name = teacher.get("function", "").partition(":")
        if module == SESSION_MODULE:  # No hash covers a function, so jobs never share its replies.
            session.functions[job_id] = session.functions[name]
            teacher["function"] = f"{SESSION_MODULE}:{job_id}"
        return teacher

    def _approve(self, job: Job) -> None:
        """Approve a job as its operator would, and log the review."""
        try:
            current_version(self.root, load_settings(self.root))
        except DataError as error:
            if error.code not in ("inputs_changed", "moved_classes"):
                raise
            if job.id in approved_jobs(self.root):
                message = "The node's data has changed since it joined this run."
                raise DeployError(message, code="outdated_job", hint=NEW_RUN_HINT) from None
            refresh_data(self.root)
        write_text(self.state / job.id / JOB_FILE, job.to_bytes().decode())
        if job.id in pending_jobs(self.root):
            review = approve_job(self.root, job.id, by="Flower app")
            logger.info("Approved job %s:\n%s", job.id, "\n".join(review))
