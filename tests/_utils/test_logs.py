"""Keeping the warnings that a call shows."""

import logging

import pytest

from fedkd._utils.logs import record_warnings, recorded_warnings, warn_all
from fedkd.errors import FedkdWarning, Notice


@pytest.mark.parametrize("has_handler", [False, True])
def test_issued_and_logged_warnings_are_kept_and_shown_once(has_handler, monkeypatch, capsys):
    package = logging.getLogger("fedkd")
    handlers = [logging.StreamHandler()] * has_handler
    monkeypatch.setattr(package, "handlers", list(handlers))
    monkeypatch.setattr(package, "propagate", False)
    with record_warnings():
        with pytest.warns(FedkdWarning):
            warn_all([Notice("issued"), Notice("a note", code="kept_together")])
        logging.getLogger("fedkd.models").warning("logged %d", 1)
        assert recorded_warnings() == ["issued", "logged 1"]
    assert capsys.readouterr().err == "logged 1\n"
    assert package.handlers == handlers and not recorded_warnings()
