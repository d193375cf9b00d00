"""Dataset recipes: downloads from a loopback server, conversion and the bundled scenarios."""

import gzip
import hashlib
import io
import json
import re
import tarfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from unittest.mock import Mock

import numpy as np
import pandas as pd
import pytest

from fedkd.app.scenario.config import TopicScenario
from fedkd.app.scenario.load import example_scenarios, load_scenario
from fedkd.data.catalog import converters
from fedkd.data.catalog.download import fetch_dataset
from fedkd.data.catalog.recipes import (
    RemoteFile,
    dataset_cache,
    dataset_name,
    find_dataset,
    load_catalog,
)
from fedkd.data.readers.sources import read_source, resolve_sources
from fedkd.data.readers.tables import ColumnNames
from fedkd.data.schema import DataSchema
from fedkd.errors import DataError
from fedkd.topics.data.corpus import corpus_files
from tests.errors import raises, run_cli

UPSTREAM, CONVERTED = b"0 dull  film\n4 a joy\n", "text,label\ndull film,0\na joy,4\n"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.server.num_requests += 1
        if self.server.body is not None:  # otherwise, drop the connection
            self.send_response(200)
            self.send_header("Content-Length", str(len(UPSTREAM)))
            self.end_headers()
            self.wfile.write(self.server.body)


@pytest.fixture(autouse=True)
def empty_cache(tmp_path, monkeypatch) -> None:
    monkeypatch.delenv("FEDKD_DATA", raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")


def change_recipe(monkeypatch, **fields) -> None:
    monkeypatch.setitem(load_catalog(), "sst5", load_catalog()["sst5"].model_copy(update=fields))


@pytest.fixture
def server(monkeypatch) -> Iterator[HTTPServer]:
    """Serve a two-line replacement of sst5."""
    with HTTPServer(("127.0.0.1", 0), Handler) as http:
        http.body, http.num_requests = UPSTREAM, 0
        file = RemoteFile(path="a.txt", size=21, sha256=hashlib.sha256(UPSTREAM).hexdigest())
        change_recipe(monkeypatch, base_url=f"http://127.0.0.1:{http.server_port}/", files=(file,))
        Thread(target=http.serve_forever, args=(0.01,)).start()
        yield http
        http.shutdown()


def test_concurrent_runs_download_once(server) -> None:
    with ThreadPoolExecutor() as pool:
        for (source,) in pool.map(resolve_sources, ["sst5"] * 3):
            assert source.files["train"][0].read_text() == CONVERTED
    assert server.num_requests == 1


@pytest.mark.parametrize(
    ("body", "code"),
    [(None, "download_failed"), (UPSTREAM[:13], "download_failed"), (b"x" * 21, "wrong_checksum")],
)
def test_failed_download_leaves_nothing_and_can_be_done_by_hand(server, body, code) -> None:
    server.body, folder = body, dataset_cache() / "downloads" / "sst5"
    url = load_catalog()["sst5"].base_url + "a.txt"
    with raises(DataError, code=code, value=url, mentions=[url, str(folder)]):
        fetch_dataset("sst5")
    assert not [path for path in dataset_cache().rglob("*") if path.is_file()]
    (folder / "a.txt").write_bytes(UPSTREAM[:13])
    with raises(DataError, code="wrong_checksum"):
        fetch_dataset("sst5")
    (folder / "a.txt").write_bytes(UPSTREAM)
    assert (fetch_dataset("sst5") / "train.csv").read_text() == CONVERTED


@pytest.mark.parametrize("name", load_catalog())
def test_every_dataset_can_be_downloaded_by_hand(name, monkeypatch) -> None:
    """Each file is replaced by its URL, so that the converter's input shows where it came from."""
    recipe = load_catalog()[name]
    urls = [(file.base_url or recipe.base_url) + file.path for file in recipe.files]
    files = tuple(
        file.model_copy(update={"sha256": hashlib.sha256(url.encode()).hexdigest()})
        for file, url in zip(recipe.files, urls, strict=True)
    )
    monkeypatch.setitem(load_catalog(), name, recipe.model_copy(update={"files": files}))
    monkeypatch.setattr("requests.get", Mock(side_effect=ConnectionError))
    monkeypatch.setattr(converters, "convert", converter := Mock())
    folder = dataset_cache() / "downloads" / recipe.folder
    for index, url in enumerate(urls):
        with raises(
            DataError, code="download_failed", value=url, mentions=[*urls[index:], str(folder)]
        ):
            fetch_dataset(name)
        (folder / f"download ({index}).txt").write_text(url)
    assert fetch_dataset(name) == find_dataset(name)
    _, paths, _ = converter.call_args.args
    assert [path.read_text() for path in paths.values()] == urls


def test_interrupted_conversion_is_not_used(server, monkeypatch) -> None:
    def interrupt(path: Path, text: str) -> None:
        path.write_text(text[:-5])
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(converters, "write_text", interrupt)
        with pytest.raises(KeyboardInterrupt):
            fetch_dataset("sst5")
    assert find_dataset("sst5") is None
    assert (fetch_dataset("sst5") / "train.csv").read_text() == CONVERTED


def test_changed_recipe_is_converted_again(server, monkeypatch) -> None:
    fetch_dataset("sst5")
    change_recipe(monkeypatch, label_map={"4": "neutral"})
    assert (fetch_dataset("sst5") / "train.csv").read_text() == CONVERTED.replace("4", "2")
    assert server.num_requests == 1


def test_unusable_cache_and_unknown_name_are_reported(tmp_path) -> None:
    (tmp_path / "cache").touch()
    with raises(DataError, code="not_writable"):
        fetch_dataset("sst5")
    with raises(DataError, key="NAMES", suggestion="banking77"):
        run_cli("datasets", "banking")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "row", "present"),
    [("datasets", "sst5", "ready"), ("scenarios", "knot-biased", "offline")],
)
def test_listings_show_availability(server, capsys, command, row, present) -> None:
    for status in ("21 bytes", present):
        run_cli(command)
        assert re.search(f"^{row}.* {status}", capsys.readouterr().out, re.MULTILINE)
        run_cli("datasets", "sst5")


@pytest.mark.slow
def test_scenario_is_offline_only_with_its_models_and_extras(tmp_path, monkeypatch, capsys) -> None:
    def statuses() -> dict[str, str]:
        run_cli("scenarios")
        text = capsys.readouterr().out
        assert all(str(file.parent) in text for file in example_scenarios().values())
        return dict(re.findall(r"^(mixed-teachers|quickstart) +(\w+)", text, re.MULTILINE))

    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    assert statuses() == {"mixed-teachers": "model", "quickstart": "offline"}
    repository = tmp_path / "models--sentence-transformers--all-MiniLM-L6-v2"
    for file in ("refs/main", "snapshots/abc/model.safetensors"):
        (repository / file).parent.mkdir(parents=True)
        (repository / file).write_text("abc")
    assert statuses()["mixed-teachers"] == "offline"
    monkeypatch.setattr("fedkd._utils.imports.find_spec", lambda package: None)
    assert statuses() == {"mixed-teachers": "extra", "quickstart": "offline"}


def test_data_directory_supplies_datasets_without_a_recipe(tmp_path, write, monkeypatch) -> None:
    write("own/train.csv", [("a", 0)])
    monkeypatch.setenv("FEDKD_DATA", str(tmp_path))
    assert resolve_sources("own")[0].files == {"train": (tmp_path / "own" / "train.csv",)}


@pytest.mark.parametrize("name", example_scenarios())
def test_bundled_scenarios_use_only_recipes_and_built_in_data(name) -> None:
    scenario = load_scenario(name)
    has_topics = isinstance(scenario, TopicScenario)
    data, server = scenario.plan.data, None if has_topics else scenario.server
    sources = [data.source] if isinstance(data.source, str) else data.source
    for source in {*sources, data.transfer.source, server and server.source} - {None}:
        if dataset_name(source) is None:
            assert source.startswith(("generated:", "sklearn:"))
            (corpus_files if has_topics else resolve_sources)(source)
    assert scenario.run.input_dir is None  # set by any relative path


@pytest.mark.parametrize("name", load_catalog())
def test_recipes_are_pinned_consistent_and_documented(name) -> None:
    recipe = load_catalog()[name]
    assert len(set(recipe.labels)) == len(recipe.labels) > 1
    assert recipe.values is None or len(recipe.values) == len(recipe.labels)
    assert recipe.coordinates is None or set(recipe.coordinates) == set(recipe.labels)
    assert len({file.path for file in recipe.files}) == len(recipe.files)
    for file in recipe.files:
        assert re.fullmatch("[0-9a-f]{64}", file.sha256)
        url = file.base_url or recipe.base_url
        assert re.match(
            r"https://(archive\.ics\.uci\.edu|ndownloader\.figshare\.com|.*/[0-9a-f]{40})/", url
        )
    attribution = Path(__file__).parents[2] / "fedkd/data/catalog/README.md"
    assert f"`{name}`" in attribution.read_text("utf-8")


def convert(folder: Path, name: str, *contents: str | bytes, **changes) -> None:
    """Run a recipe on made-up versions of its first files."""
    recipe, files = load_catalog()[name].model_copy(update=changes), {}
    for file, content in zip(recipe.files, contents, strict=False):
        files[file] = folder / file.sha256
        files[file].write_bytes(content.encode() if isinstance(content, str) else content)
    converters.convert(recipe, files, folder)


def test_newsgroup_posts_lose_headers_quotes_and_signatures(tmp_path) -> None:
    post = "Subject: sci.space\n\nAnn writes:\n> quoted\nOrbits {}\n-- \nsignature"
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w:gz") as archive:
        for split in ("train", "test"):
            member = tarfile.TarInfo(f"20news-bydate-{split}/sci.space/1")
            member.size = len(post.format(split))
            archive.addfile(member, io.BytesIO(post.format(split).encode()))
    convert(tmp_path, "20newsgroups", data.getvalue(), hold_out={})
    for split in ("train", "test"):
        assert (tmp_path / f"{split}.csv").read_text() == f"text,label\nOrbits {split},14\n"


REVIEW = "<rating>\n4.0\n</rating><title>T</title><review_text>\n{}\n</review_text>"
DIALOGUE = "Utterance,Emotion,Dialogue_ID\nhi,no emotion,1\nNone,fear,1\n"
CLINC = json.dumps({"train": [["a", "routing"]], "val": [], "test": [], "oos_train": [["b", "c"]]})
CENSUS = "|note\n1, ?, 2, a, 3, b, ?, c, d, e, 4, 5, 6, f, >50K.\n"
CONVERSIONS = {
    "adult": ([CENSUS], ["1,,2,a,3,b,,c,d,e,4,5,6,f,1"]),
    "amazon_stars": (
        [REVIEW.format("a &amp;\nb") * 2, REVIEW.format("long " * 201)],
        ["a & b,2,books,T"],
    ),
    "clinc150": ([CLINC, '{"bank": ["routing"]}'], ["a,1,bank"]),
    "dailydialog": ([DIALOGUE, DIALOGUE, "{}"], ["hi,4,va_1,0", "None,2,va_1,1"]),
    "sick_nli": (["header\n1\ta\tb\t4.5\tNEUTRAL\r\n"], ["a [SEP] b,1,4.5,a,b"]),
    "snips": (["a\nb", "c", "d", "RateBook\nPlayMusic", "RateBook", "RateBook"], ["a,4", "b,3"]),
}


@pytest.mark.parametrize("name", CONVERSIONS)
def test_upstream_formats_are_converted(tmp_path, name) -> None:
    contents, rows = CONVERSIONS[name]
    convert(tmp_path, name, *contents, hold_out={})
    assert (tmp_path / "train.csv").read_text().splitlines()[1:] == rows


def test_pairs_with_the_same_premise_stay_in_one_split(tmp_path) -> None:
    rows = "".join(f"premise {n // 3}\thypothesis {n}\tneutral\ttravel\n" for n in range(120))
    convert(tmp_path, "multinli_genres", f"prem\thyp\tlabel\tgenre\n{rows}")
    splits = [pd.read_csv(tmp_path / f"{name}.csv") for name in ("train", "validation", "test")]
    assert sum(map(len, splits)) == 120 and sum(split.premise.nunique() for split in splits) == 40
    assert {(row.label, row.domain) for row in pd.concat(splits).itertuples()} == {(1, "travel")}


def test_tokenized_corpus_keeps_its_upstream_file_names(tmp_path) -> None:
    convert(tmp_path, "bbc_news", "a b\ttrain\tsport\n", "a\nb\n")
    assert (tmp_path / "vocabulary.txt").read_text() == "a\nb\n"


def test_heart_disease_has_one_file_per_hospital(tmp_path, monkeypatch) -> None:
    header = "age,sex,cp,trestbps,chol,fbs,restecg,thalach,exang,oldpeak,slope,ca,thal,disease"
    inputs = "50.0,1,4,?,0,0,1,120,1,.5,2,?,7"
    folder = tmp_path / "heart_disease"
    folder.mkdir()
    convert(folder, "heart_disease", *(f"{inputs},{num}\n" for num in (0, 1, 2, 4)))
    monkeypatch.setenv("FEDKD_DATA", str(tmp_path))
    sites = resolve_sources(load_scenario("heart-disease").data.source)
    assert [site.name for site in sites] == ["cleveland", "hungarian", "switzerland", "va"]
    for site, label in zip(sites, "0111", strict=True):
        (file,) = site.files["train"]
        assert file.read_text().splitlines() == [header, f"{inputs},{label}"]
    (pooled,) = resolve_sources("heart_disease")
    table = read_source(pooled, ColumnNames("age", "disease", None), ["train"]).tables["train"]
    assert list(table.label) == list("0111")
    with raises(DataError, key="data.source", suggestion="heart_disease:hungarian"):
        resolve_sources("heart_disease:hungary")


def test_bundled_schema_is_found_by_name_from_any_directory(tmp_path) -> None:
    file = tmp_path / "copy.toml"
    file.write_text(example_scenarios()["heart-disease"].read_text())
    (tmp_path / "heart_disease").mkdir()  # as after copying the dataset
    scenario = load_scenario(file)
    assert scenario.config_hash == load_scenario("heart-disease").config_hash
    assert not DataSchema.read(scenario.data.schema_).is_drafted


def test_validation_split_is_stratified_and_test_texts_are_removed(tmp_path) -> None:
    rows = "".join(f"text {n}\t{'World' if n % 4 else 'Sports'}\n" for n in range(40))
    convert(tmp_path, "ag_news", rows, "TEXT  39\tWorld\n")
    train, validation = (pd.read_csv(tmp_path / f"{s}.csv") for s in ("train", "validation"))
    assert sorted(validation["label"]) == [0, 0, 0, 1]
    assert sorted([*train["text"], *validation["text"]]) == sorted(f"text {n}" for n in range(39))


def test_mnist_images_keep_their_pixels_and_labels(tmp_path) -> None:
    images = np.random.default_rng(0).integers(256, size=(2, 28, 28), dtype=np.uint8)
    files = [gzip.compress(bytes(16) + images.tobytes()), gzip.compress(bytes(8) + b"\x08\x01")]
    convert(tmp_path, "fashion_mnist", *files, *files)
    with np.load(tmp_path / "test.npz") as arrays:
        assert np.array_equal(arrays["x"], images) and list(arrays["y"]) == ["Bag", "Trouser"]
