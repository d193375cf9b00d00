"""The verdict for sites whose classes differ, from hand-made predictions."""

import re

import numpy as np
import pytest

from fedkd._utils.files import write_json, write_text
from fedkd.app.baselines.site_outcomes import score_sites
from fedkd.app.deploy.status import _describe_gain, verdict_file
from fedkd.app.report.sections.site_gains import sites_section
from fedkd.app.report.sections.update import update_section
from fedkd.app.report.site_summary import sites_frame, summarize_sites
from fedkd.app.report.sites_text import format_sites, site_warnings
from fedkd.app.report.verdict import main_sentences, site_headline
from fedkd.federation.run_directory import RunDirectory
from fedkd.metrics.site_scores import compare_hits
from fedkd.results.seed_result import SeedResult

ALL = np.arange(200) % 4


def site(first, *, wrong=None, pooled=True, scored=True):
    """Return the outcomes of a site with two of four classes, on which its own model is perfect.

    The student answers a fifth of them with the class ``wrong``, by default one that it lacks.
    """
    labels = first + np.arange(100) % 2
    student = 0.1 + 0.6 * np.eye(4)[labels]
    mistakes = (labels + 2) % 4 if wrong is None else wrong(labels)
    student[np.arange(20), mistakes[:20]] = 2
    student /= student.sum(axis=1, keepdims=True)
    classes = np.arange(4) // 2 == first // 2
    outcomes = {"student": student, "personalized": student, "label": labels, "classes": classes}
    outcomes |= {"group": np.empty(0), "weight": np.ones(1), "is_unscored": np.array([not scored])}
    if scored:
        outcomes["own"] = np.eye(4)[labels]
    if pooled:
        hits = np.arange(200) >= 40
        outcomes |= {"pooled_label": ALL, "pooled_group": np.arange(200)}
        outcomes |= {"pooled_student": hits, "pooled_hits": hits}
        outcomes |= {"pooled_own": classes[ALL]} if scored else {}
    return [outcomes]


def summarize(**outcomes):
    return summarize_sites([score_sites(outcomes, 1, None, {})], "abcd")


def figures(text):
    return [float(number) for number in re.findall(r"\d\.\d+", text)]


def test_tie_on_all_classes_is_neither_raised_nor_lowered():
    sites = {"north": site(0), "south": site(2)}
    for (outcomes,) in sites.values():
        outcomes["pooled_student"] = outcomes["pooled_hits"] = outcomes["pooled_own"]
    assert "leaves a site’s accuracy at 0.500." in site_headline(summarize(**sites))[0]


def test_samples_with_a_coarse_label_do_not_count_for_all_classes():
    sites = {"north": site(0), "south": site(2)}
    for (outcomes,) in sites.values():
        outcomes["is_coarse"] = np.arange(4) == 3
        outcomes["pooled_student"] = outcomes["pooled_hits"] = ALL == 3
    every = site_headline(summarize(**sites))[0]
    assert every.startswith("On all 3 fine classes") and figures(every)[:2] == [0.5, 0]


def test_verdict_opens_with_all_classes_and_restricts_the_student_on_own_ones():
    sites = summarize(north=site(0), south=site(2))
    every, new, own = verdict = site_headline(sites)
    assert (figures(every), every.details["verdict"]) == ([0.5, 0.8], "gains")
    assert figures(new) == [0.8]
    assert figures(own)[:3] == [1.0, 0.8, 1.0] and not own.details["losing"]
    assert main_sentences(verdict) == [every]
    columns = ["all_own", "all_student", "new_own", "new_student", "own", "student", "restricted"]
    assert sites_frame(sites).loc["south", columns].tolist() == [0.5, 0.8, 0, 0.8, 1, 0.8, 1]
    assert max(map(len, format_sites(sites).splitlines())) <= 80
    assert figures(sites_section(sites, has_left_models=False).partition("<tbody>")[2])[0] == 0.5


def test_loss_among_a_sites_own_classes_is_said_plainly(tmp_path):
    outcomes = {"north": site(0, wrong=lambda labels: 1 - labels), "south": site(2)}
    every, _, own = verdict = site_headline(summarize(**outcomes))
    assert own.details["losing"] == ["north"] and main_sentences(verdict) == [every, own]
    sites = score_sites(outcomes, 1, None, {})
    result = SeedResult(RunDirectory(tmp_path), 0, {}, class_names="abcd", sites=sites)
    assert site_warnings([result])[0].details["sites"] == ["north"]


def test_student_has_a_score_although_no_teacher_may_be_scored():
    verdict = site_headline(summarize(north=site(0, scored=False), south=site(2, scored=False)))
    assert figures(verdict[0]) == [0.8] and verdict[0].details["gain"] is None
    assert verdict[-1].details["sites"] == ["north", "south"]


def test_deployed_site_shows_its_verdict_without_samples_of_the_new_classes(tmp_path):
    opening, own = site_headline(summarize(north=site(0, pooled=False)))
    assert re.findall(r"\d+", opening) == ["4", "2"] and figures(own)[:3] == [1.0, 0.8, 1.0]
    (model := tmp_path / "models" / "job-0").mkdir(parents=True)
    for link in ("model", "student"):
        (tmp_path / link).symlink_to(model)
    write_text(verdict_file(model), own)
    assert [line.endswith(own) for line in _describe_gain(tmp_path)] == [True]


@pytest.mark.parametrize("copies", [1, 4])
def test_interval_of_a_gain_counts_people_and_not_their_samples(copies):
    own = np.repeat(np.arange(100) < 50, copies)
    hits = {"own": own, "student": np.ones_like(own)}
    errors = compare_hits(hits, np.repeat(np.arange(100), copies)).paired_errors
    assert errors["student"]["accuracy"] == pytest.approx(1.96 * 0.5 / 10, rel=1e-3)


def test_update_has_a_section_with_old_and_new_classes(tmp_path):
    folder = RunDirectory(tmp_path)
    old = {"site": "all sites", "classes": "old", "num_samples": 9, "parent": 0.5, "child": 0.75}
    new = old | {"classes": "new", "parent": 0.0, "child": 0.25}
    write_json(folder.parent_scores, {"is_unseen": True, "scores": [old, new]})
    section = update_section([SeedResult(folder, 0, {}, comparison="It continues.")])
    assert figures(section.partition("<tbody>")[2].partition("</tbody>")[0]) == [
        0.5,
        0.75,
        0.25,
        0.25,
    ]
    assert not update_section([SeedResult(folder, 0, {})])
