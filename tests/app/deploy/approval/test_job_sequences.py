"""A coordinator submits any sequence of jobs, and withholds any of them from any client."""

import json
import shutil
from collections import Counter
from itertools import combinations, count

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    Bundle,
    RuleBasedStateMachine,
    initialize,
    invariant,
    rule,
    run_state_machine_as_test,
)

from fedkd.app.deploy.approval.data_version import refresh_data
from fedkd.app.deploy.approval.new_budget import start_new_budget
from fedkd.federation.protocol.release import ARRAYS
from tests.app.deploy import hospitals
from tests.app.deploy.federation import set_policy
from tests.app.deploy.hospitals import NAMES
from tests.app.deploy.reviews import configure
from tests.app.deploy.sequences import (
    AUTOMATIC,
    DP,
    NOISE,
    SECURE,
    STRICT,
    ask_statistic,
    deliver,
    statistics_job,
    upload_statistic,
)
from tests.patients import PATIENT_SCHEMA, patients

CLIENT = st.sampled_from(NAMES)
GROUP = st.sampled_from(["abcd", "abc", "abd", "bcd"])
SECURITY = st.sampled_from([True, False])  # Hypothesis favors the first.
LABELS = st.sampled_from([["ill", "well"], ["well", "ill"]])
SCHEMAS = st.sampled_from([PATIENT_SCHEMA, PATIENT_SCHEMA | {"missingValues": ["", "101.5"]}])


class Coordinator(RuleBasedStateMachine):
    """No operator approves anything. The oracle knows only the jobs and the replies with arrays."""

    jobs = Bundle("jobs")

    def __init__(self, root, seen):
        super().__init__()
        self.root = root
        self.seen = seen
        self.has_dp = {}
        self.is_secure = {}
        self.queue = []
        self.releases = {name: set() for name in NAMES}
        self.num_changes = Counter()
        self.sizes = dict.fromkeys(NAMES, 200)

    @initialize(target=jobs, strict=st.sets(CLIENT, max_size=1), dp=st.booleans(), secure=SECURITY)
    def start(self, strict, dp, secure):
        """Queue one job, so that even short sequences have two approvals before any release."""
        for name in strict:
            set_policy(self.root / "clients" / name, STRICT)
        usual = {"roster": NAMES, "schema": PATIENT_SCHEMA, "labels": ["ill", "well"]}
        return self.submit(to=NAMES, secure=secure, dp=dp, run=False, **usual)

    @rule(
        target=jobs,
        roster=GROUP,
        to=GROUP,
        secure=SECURITY,
        dp=st.booleans(),
        schema=SCHEMAS,
        labels=LABELS,
        run=st.booleans(),
    )
    def submit(self, *, roster, to, secure, dp, schema, labels, run):
        (self.root / "server/schema.json").write_text(json.dumps(schema))
        overrides = [f"labels.keep={labels}", *[SECURE] * secure, *[DP] * dp]
        job = statistics_job(self.root, *overrides, clients=roster)
        self.has_dp[job.id] = dp
        self.is_secure[job.id] = secure
        if run:
            self.run(job, to)
        else:
            deliver(self.root, job, to)
            self.queue.append((job, to))
        return job

    @rule(job=jobs, to=GROUP)
    def run(self, job, to):
        names = deliver(self.root, job, [name for name in to if name in job.clients])
        if not self.is_secure[job.id]:
            senders = [name for name in names if ARRAYS in ask_statistic(self.root, job, name)]
        else:
            senders = upload_statistic(self.root, job, names, NOISE * self.has_dp[job.id]).active
        for name in senders:
            # A job that starts over on changed or deleted state is as good as another one.
            self.releases[name].add((job.id, self.num_changes[name]))
            self.seen[self.is_secure[job.id], self.has_dp[job.id]] += 1

    @rule(name=CLIENT, new_budget=st.booleans(), delete_jobs=st.booleans())
    def add_a_patient(self, name, new_budget, delete_jobs):
        client = self.root / "clients" / name
        self.sizes[name] += 1
        rows = patients(200, NAMES.index(name))
        extra = patients(self.sizes[name] - 200, 99)
        text = rows.to_csv(index=False) + extra.to_csv(index=False, header=False)
        (client / "train.csv").write_text(text)
        refresh_data(client)
        self.num_changes[name] += 1
        stored = list(client.glob("state/*/job.json"))
        if new_budget and stored:
            start_new_budget(client, "one more patient", print)
        for file in stored if delete_jobs else ():
            shutil.rmtree(file.parent)

    def teardown(self):
        """Run the jobs that were held back, on the strength of their old approvals."""
        for job, to in self.queue:
            self.run(job, to)
        self.two_releases_of_a_clients_data_both_have_dp()

    @invariant()
    def two_releases_of_a_clients_data_both_have_dp(self):
        """Releases can be subtracted or averaged only if some client's data is in both."""
        for name, releases in self.releases.items():
            for (first, _), (second, _) in combinations(releases, 2):
                assert self.has_dp[first] and self.has_dp[second], name


@pytest.mark.parametrize("size", [6, pytest.param(300, marks=pytest.mark.soak)])
@pytest.mark.slow
def test_no_automatic_release_without_dp_can_be_combined_with_another(tmp_path, size):
    template = hospitals.deploy(tmp_path, AUTOMATIC)
    for name in NAMES:
        configure(template / "clients" / name, min_reply_seconds=0)
    numbers = count()
    seen = Counter()

    def coordinator():
        return Coordinator(shutil.copytree(template, tmp_path / str(next(numbers))), seen)

    # Shrinking would take minutes, and the sequences are short.
    options = settings(
        max_examples=size, stateful_step_count=5, derandomize=True, phases=[Phase.generate]
    )
    run_state_machine_as_test(coordinator, settings=options)
    assert any(not has_dp for _, has_dp in seen), "refusing everything would also pass"
