"""A size far above the others' needs the coordinator's word, whatever the order of admission."""

from itertools import permutations

import pytest

from fedkd.app.deploy.enrollment import Invitation, admit, init_server, invite, join, rotate_key
from fedkd.app.deploy.enrollment import update_application as resize
from fedkd.errors import DeployError
from fedkd.federation.protocol.roster import read_roster
from tests.errors import raises

UNCONFIRMED = {"key": "--num-samples", "code": "unconfirmed_size"}


@pytest.fixture
def server(tmp_path):
    init_server(tmp_path / "server", "localhost", 8443)
    return tmp_path / "server"


def apply(server, **sizes):
    """Return the application of each client, which declares its size."""
    files = {}
    for name, size in sizes.items():
        file = invite(server, name)
        fingerprint = Invitation.read(file).fingerprint
        folder = server.with_name(name)
        files[name] = join(folder, file, fingerprint, set_up=lambda *_, size=size: size)
    return files


def sizes(server):
    return {name: member.num_samples for name, member in read_roster(server).active.items()}


@pytest.mark.parametrize("order", list(permutations("abc")), ids="".join)
def test_large_size_is_refused_in_any_order_until_it_is_confirmed(server, order):
    files = apply(server, a=200, b=250, c=90_000)
    with raises(DeployError, value="c", **UNCONFIRMED):
        for name in order:
            admit(server, files[name])
    assert "c" not in sizes(server) or len(sizes(server)) == 1
    admit(server, files["c"], 90_000)
    admit(server, list(files.values()))
    assert sizes(server) == {"a": 200, "b": 250, "c": 90_000}


def test_refused_batch_admits_nobody_and_keeps_the_invitations(server):
    files = apply(server, a=200, b=250, c=90_000, d=80_000, e=300)
    for name in "cd":
        before = sizes(server)
        with raises(DeployError, value=name, **UNCONFIRMED):
            admit(server, [files[other] for other in files if other not in before])
        assert sizes(server) == before
        admit(server, files[name], 400)
    admit(server, [files[name] for name in "abe"])
    assert sizes(server) == {"a": 200, "b": 250, "c": 400, "d": 400, "e": 300}


def test_ordinary_skew_needs_no_confirmation_but_growth_beyond_it_does(server):
    files = apply(server, a=120, b=400, c=700)
    admit(server, list(files.values()))
    grown = resize(files["c"].parent, 5000)
    with raises(DeployError, value="c", **UNCONFIRMED):
        admit(server, grown)
    admit(server, grown, 5000)
    admit(server, rotate_key(files["a"].parent))
    with raises(DeployError, value="c", **UNCONFIRMED):
        admit(server, resize(files["c"].parent, 6000))
    assert sizes(server) == {"a": 120, "b": 400, "c": 5000}


def test_one_invitation_admits_one_key_of_a_batch(server):
    file = invite(server, "a")
    fingerprint = Invitation.read(file).fingerprint
    files = [join(server.with_name(folder), file, fingerprint) for folder in "xy"]
    with raises(DeployError, code="not_invited"):
        admit(server, files, 100)
