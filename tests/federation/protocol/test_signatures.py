"""Tests for signatures made with node keys."""

from fedkd.app.deploy.certificates import make_node_key
from fedkd.errors import DeployError
from fedkd.federation.protocol.signatures import sign, verify_signature
from tests.errors import raises


def test_signature_is_bound_to_key_and_message(tmp_path):
    for name in ("a", "b"):
        (tmp_path / f"{name}.pub").write_bytes(make_node_key(tmp_path / f"{name}.key", name))
    signature = sign(tmp_path / "a.key", b"text")
    assert verify_signature(tmp_path / "a.pub", b"text", signature)
    assert not verify_signature(tmp_path / "a.pub", b"other", signature)
    assert not verify_signature(tmp_path / "b.pub", b"text", signature)
    assert not verify_signature(tmp_path / "a.pub", b"text", "no signature")
    for call in (
        lambda: sign(tmp_path / "a.pub", b""),
        lambda: verify_signature(tmp_path / "c.pub", b"", ""),
    ):
        with raises(DeployError, key="key"):
            call()
