"""Respelling names for seeds keeps different clients' random streams apart."""

from fedkd._utils.seeds import seed_material


def test_respelled_client_name_does_not_collide_with_another_client():
    respelled = seed_material("client-1").decode()
    assert respelled != "client-1"
    assert seed_material("0", respelled, "noise") != seed_material("0", "client-1", "noise")
