"""The release's command resumes, replaces stale records, and never shows releases together."""

from functools import partial

import pytest

from benchmarks import __main__ as command
from benchmarks import evidence, pages
from benchmarks.evidence import grid, measure_missing, measure_or_exit, provenance, read_results
from benchmarks.experiment import (
    FEDAVG,
    FEDKD,
    Experiment,
    Results,
    Row,
    scores_table,
)

MARKERS = "<!-- results:toy -->\n<!-- end -->\n"


def test_only_missing_and_failed_records_are_measured_again(tmp_path):
    file = tmp_path / "results.json"
    calls = []

    def measure(seed):
        calls.append(seed)
        if calls == [0, 1]:
            raise RuntimeError
        return {"square": seed**2}

    with pytest.raises(SystemExit):
        measure_or_exit(file, grid(seed=range(3)), measure)
    measure_or_exit(file, grid(seed=range(3)), measure)
    assert calls == [0, 1, 2, 1]
    assert [record["square"] for record in read_results(file)] == [0, 1, 4]
    assert all(record["cpu_seconds"] >= 0 for record in read_results(file))
    assert list(tmp_path.iterdir()) == [file]


def test_concurrent_runners_measure_each_record_once(tmp_path):
    file = tmp_path / "results.json"
    keys = grid(seed=range(3))

    def first_runner(seed):
        assert not measure_missing(file, keys, lambda seed: {"runner": 2})
        return {"runner": 1}

    assert not measure_missing(file, keys, first_runner)
    assert [record["runner"] for record in read_results(file)] == [1, 2, 2]


@pytest.fixture
def calls(tmp_path, monkeypatch):
    """Replace all experiments and pages by one of each, and return the keys that get measured."""
    measured = []

    def measure(case, run, seed):
        measured.append((case, run, seed))
        return {"student": {"accuracy": 0.5 + seed / 10}}

    table = partial(scores_table, [Row("Both", ("a", "b"))], (FEDKD, FEDAVG))
    keys = grid(case="ab", run=("fedkd", "fedavg"), seed=(0, 1))
    experiments = {"toy": Experiment("toy", keys, measure, {"toy": table})}
    (tmp_path / "page.md").write_text(MARKERS)
    monkeypatch.setenv("FEDKD_DATA", str(tmp_path))
    monkeypatch.setattr(evidence, "RESULTS", tmp_path)
    monkeypatch.setattr(command, "EXPERIMENTS", experiments)
    monkeypatch.setattr(pages, "EXPERIMENTS", experiments)
    monkeypatch.setattr(pages, "pages", lambda: [tmp_path / "page.md"])
    for name, value in {"release": "1.0", "code": "first", "machine": "Abacus"}.items():
        monkeypatch.setitem(provenance(), name, value)
    return measured


def test_table_is_written_with_its_origin_once_it_is_complete(calls, tmp_path):
    assert command.main(["--cases", "a"]) == 1
    assert (tmp_path / "page.md").read_text() == MARKERS
    assert command.main([]) == 0
    assert len(calls) == len(set(calls)) == 8
    page = (tmp_path / "page.md").read_text("utf-8")
    assert "| Both | 0.550 | 0.550 |" in page
    assert all(fact in page for fact in ("fedkd 1.0", "Abacus", "`python -m benchmarks toy`"))


def test_new_release_is_measured_again_and_never_mixed_with_the_last(calls, tmp_path, capsys):
    command.main([])
    before = (tmp_path / "page.md").read_text("utf-8")
    provenance().update(release="2.0", code="second")
    assert command.main(["--cases", "a"]) == 1
    assert "1.0 and 2.0" in capsys.readouterr().err
    assert (tmp_path / "page.md").read_text("utf-8") == before
    assert command.main([]) == 0
    assert len(calls) == 16
    assert [record["release"] for record in read_results(tmp_path / "toy.json")] == ["2.0"] * 8
    assert (tmp_path / "page.md").read_text("utf-8") == before.replace("fedkd 1.0", "fedkd 2.0")


@pytest.mark.parametrize(("choice", "code"), [("keep", "first"), ("measure", "second")])
def test_changed_code_of_one_release_needs_a_choice(calls, tmp_path, choice, code):
    command.main([])
    provenance().update(code="second")
    with pytest.raises(SystemExit, match="--changed-code"):
        command.main([])
    assert len(calls) == 8
    assert command.main(["--changed-code", choice]) == 0
    assert [record["code"] for record in read_results(tmp_path / "toy.json")] == [code] * 8


def test_a_failure_does_not_stop_the_other_measurements(calls, tmp_path, monkeypatch):
    broken = Experiment("broken", grid(case="a", run=["fedkd"]), lambda **_: 1 / 0, {})
    monkeypatch.setattr(command, "EXPERIMENTS", {"broken": broken, **command.EXPERIMENTS})
    assert command.main([]) == 1
    assert "| Both |" in (tmp_path / "page.md").read_text("utf-8")


def test_a_mean_over_cases_pairs_their_seeds():
    scores = [("a", 1, 0.0), ("a", 0, 0.5), ("b", 0, 1.0), ("b", 1, 1.0)]
    records = [{"case": c, "run": "fedkd", "seed": s, "student": {"nll": v}} for c, s, v in scores]
    assert FEDKD.values(Results(records), Row("", ("a", "b"), "nll")) == [0.75, 0.5]
