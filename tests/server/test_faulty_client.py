"""One client corrupts or drops messages of secure aggregation, which never falsifies the sum."""

import json
import re
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import numpy as np
import pytest
from flwr.app import Context, RecordDict
from hypothesis import given, settings
from hypothesis import strategies as st

from clients.app import app
from clients.secure_aggregation import SecureAggregationClient as Session
from clients.simulation.faults import ClientCrashError
from fedkd.app.engines.inline import InlineGrid
from fedkd.errors import QuorumError
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.secure_aggregation import masking
from fedkd.federation.protocol.receipts import ClientRegistry
from fedkd.federation.protocol.release import Release
from fedkd.federation.run_directory import RunDirectory
from server.release_store import PublicSet
from server.requests import RequestDispatcher
from server.steps.secure_sums import SecureAggregationServer
from tests.clients.masked_sum import RUN, enroll
from tests.errors import events, raises

BAD = "b"
METHODS = {
    "keys": "advertise_keys",
    "shares": "share_secrets",
    "participants": "confirm",
    "survivors": "confirm",
    "unmask": "reveal_shares",
}
STEPS = ["keys", "shares", "participants", "upload", "survivors", "unmask"]


@pytest.fixture(autouse=True, scope="module")
def no_fsync():
    with patch("os.fsync"):
        yield


class Federation:
    """Deployed clients whose input is a distinct bit, and whose upload counts as a charge."""

    def __init__(self, root: Path, count: int):
        self.root, self.names, self.charged = root, list("abcdefg"[:count]), set()
        self.run = RunDirectory(root / "server" / RUN)
        enroll(root, self.names, requires_dp=True)

    def sum(self, faults):
        """Run or resume the sum. ``faults`` maps (client, step) to a function of its reply."""
        public = PublicSet("transfer", [""], 1)

        def upload(client, fields):
            name = client.config.name
            faults.get((name, "upload"), lambda *_: None)(None, {})
            self.charged.add(name)
            release = Release("masked", {}, public.id, "", (0, 1), applied_mechanism="none")
            return Session.from_request(client, fields).mask(release, np.array([[bit(name)]]))

        def faulty(method):
            honest = getattr(Session, method)

            def reply(session, *fields):
                steps = [step for step in METHODS if METHODS[step] == method]
                step = steps[-1] if fields and "survivors" in fields[0] else steps[0]
                fault = faults.get((session.client.config.name, step), lambda _, reply: reply)
                return fault(session, honest(session, *fields))

            return reply

        def serve(message, context):
            state = self.root / self.names[context.node_config["partition-id"]] / "state"
            config = {"data-dir": str(state)}
            try:
                return app(message, Context(1, 0, config, RecordDict(), context.run_config))
            except Killed:
                raise ClientCrashError from None

        grid = InlineGrid(serve, len(self.names), {"run-folder": RUN})
        nodes = dict(zip(self.names, grid.get_node_ids(), strict=True))
        dispatcher = RequestDispatcher(grid, self.run, 0, 3600, nodes=nodes)
        keys = {name: self.root / "peers" / f"{name}.pub" for name in self.names}
        dispatcher.registry = ClientRegistry(keys, self.root / "server")
        arguments = dispatcher, public, self.names, {"noise_multiplier": 1}, PrivacyPolicy(), 3
        server = SecureAggregationServer(
            *arguments, num_spare=1, is_noisy=True, fields={"step": "predict_transfer"}
        )
        methods = {method: faulty(method) for method in METHODS.values()}
        with (
            patch("clients.app.serve_step", upload),
            patch.multiple(Session, **methods),
        ):
            total, survivors = server.run("", 1)
        assert total.item() == sum(map(bit, survivors))
        return set(survivors)

    @property
    def blamed(self):
        return {event["client"] for event in events(self.run, code="secagg_invalid")}

    @property
    def misled(self):
        """The clients that could not decrypt a share."""
        return {event["client"] for event in events(self.run, code="forged_message")}


def bit(name):
    return 1 << (ord(name) - ord("a"))


class Killed(BaseException):
    """Ends a request like a killed process, whereas an ``Exception`` would become a refusal."""


def drop(session, reply):
    raise Killed


def flip_digit(field_index, position):
    """Return a fault that changes one hex digit, so that the reply stays well-formed."""

    def corrupt(session, reply):
        key = sorted(reply)[field_index % len(reply)]
        text = reply[key]
        digits = [i for run in re.finditer("[0-9a-f]{32,}", text) for i in range(*run.span())]
        i = digits[position % len(digits)]
        return reply | {key: f"{text[:i]}{int(text[i], 16) ^ 1:x}{text[i + 1 :]}"}

    return corrupt


def replace_field(field_index, value):
    return lambda session, reply: reply | {sorted(reply)[field_index % len(reply)]: value}


def wrong_shares(holders):
    """Return a fault that properly encrypts shares of another secret for some holders."""

    def corrupt(session, reply):
        keys = session.stored("peers")["seal"]
        wrong = {h: masking.encrypt(keys[h], b"\1" * 64, BAD, "shares") for h in holders}
        return reply | {"messages": json.dumps(json.loads(reply["messages"]) | wrong)}

    return corrupt


FAULTS = st.one_of(
    st.just(drop),
    st.builds(flip_digit, st.integers(0, 4), st.integers(0, 10**4)),
    st.builds(replace_field, st.integers(0, 4), st.sampled_from(["", "[1]", "{}", "null", 7])),
)


@pytest.mark.slow
@pytest.mark.parametrize("step", STEPS)
@settings(max_examples=3, deadline=None)
@given(count=st.integers(4, 6), fault=FAULTS, absent=st.sampled_from([None, None, *STEPS[:3]]))
def test_sum_finishes_or_nobody_is_charged(step, count, fault, absent):
    """An honest client may also be lost before the upload, which uses up the tolerance.

    Only a wrong share can do more harm: it costs its recipient's place, or stops the unmasking.
    """
    with TemporaryDirectory() as folder:
        federation = Federation(Path(folder), count)
        faults = {(BAD, step): drop if step == "upload" else fault, ("d", absent): drop}
        try:
            survivors = federation.sum(faults)
        except QuorumError as error:
            if error.code == "secagg_wrong_share":
                assert step == "unmask" and fault is not drop
            else:
                assert not federation.charged
                assert absent or count == 4 or federation.misled, "five can do without one"
        else:
            lost = {BAD, *federation.misled, *("d" if absent else "")}
            assert survivors >= set(federation.names) - lost
        assert federation.blamed <= {BAD}
        assert step == "shares" or not federation.misled


@pytest.mark.slow
@pytest.mark.parametrize(
    "faults",
    [
        pytest.param({"keys": replace_field(1, "04" + "00" * 64)}, id="invalid point"),
        pytest.param({"keys": flip_digit(4, 20)}, id="invalid signature"),
        pytest.param({"shares": replace_field(0, "{}")}, id="missing shares"),
        pytest.param({"participants": flip_digit(0, 0)}, id="bad confirmation"),
    ],
)
def test_attack_costs_only_the_attackers_contribution(tmp_path, faults):
    federation = Federation(tmp_path, 5)
    assert federation.sum({(BAD, step): fault for step, fault in faults.items()}) == set("acde")
    assert federation.blamed == {BAD}


@pytest.mark.slow
@pytest.mark.parametrize("faults", [{}, {(BAD, "upload"): drop}], ids=["seed", "key"])
def test_share_of_another_secret_stops_the_sum(tmp_path, faults):
    with raises(QuorumError, code="secagg_wrong_share", value=BAD):
        Federation(tmp_path, 4).sum(faults | {(BAD, "shares"): wrong_shares("a")})


@pytest.mark.slow
def test_sum_resumes_without_the_client_that_revealed_a_wrong_share(tmp_path):
    federation = Federation(tmp_path, 4)
    with raises(QuorumError, code="secagg_wrong_share", value="a"):
        federation.sum({(BAD, "unmask"): flip_digit(0, 0)})
    assert federation.sum({(BAD, "unmask"): drop}) == set("abcd")


@pytest.mark.parametrize(("count", "faults"), [(3, {}), (4, {("d", "shares"): drop})])
def test_nobody_uploads_without_a_spare_client(tmp_path, count, faults):
    federation = Federation(tmp_path, count)
    with raises(QuorumError, code="no_spare_client", value=3):
        federation.sum(faults | {(BAD, "upload"): drop})
    assert not federation.charged


@pytest.mark.slow
def test_sum_starts_over_to_regain_a_spare_client(tmp_path):
    faults = {("e", "participants"): drop, (BAD, "upload"): drop}
    assert Federation(tmp_path, 5).sum(faults) == set("acd")


@pytest.mark.slow
def test_client_that_missed_the_upload_stands_in_for_a_silent_survivor(tmp_path):
    federation = Federation(tmp_path, 5)
    silent = {(BAD, "survivors"): drop}
    with raises(QuorumError, code="too_few_survivors", value=3):
        federation.sum(silent | {("e", step): drop for step in ("upload", "survivors")})
    assert federation.sum(silent) == set("abcd")
