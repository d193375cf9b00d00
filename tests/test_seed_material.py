"""Respelling names for seeds keeps different clients' random streams apart."""

from fedkd._utils.seeds import seed_material


def test_seed_derivation_distinguishes_client_name_from_its_encoded_form():
    respelled = seed_material("client-1").decode()
    assert respelled != "client-1"
    assert seed_material("0", respelled, "noise") != seed_material("0", "client-1", "noise")
