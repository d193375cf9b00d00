"""Conversion of upstream files to the formats that ``data.source`` reads."""

import gzip
import hashlib
import html
import random
import re
import shutil
import tarfile
from collections import defaultdict
from pathlib import Path

import numpy as np
import pandas as pd
from sklearn.model_selection import train_test_split

from fedkd._utils.files import read_json, write_arrays, write_json, write_text
from fedkd.data.catalog.recipes import Recipe, RemoteFile, bundled_schema
from fedkd.text import normalize_text

Files = dict[RemoteFile, Path]
_CONTROL_CHARACTERS = re.compile(r"[\x00-\x08\x0e-\x1f\x7f-\x9f]")
_SIGNATURE = re.compile(r"^-- ?$", re.MULTILINE)
_QUOTE = re.compile(r"^\s*[>|]|^In article|(writes|wrote|says|said):")


def convert(recipe: Recipe, files: Files, folder: Path) -> None:
    """Write the splits and class names of a dataset to ``folder``."""
    write_json(folder / "labels.json", recipe.labels)
    if recipe.format == "copy":
        for file, path in files.items():
            shutil.copy(path, folder / file.path)
    elif recipe.format == "mnist":
        for split in ("train", "test"):
            x, y = (gzip.decompress(p.read_bytes()) for f, p in files.items() if f.split == split)
            images = np.frombuffer(x, np.uint8, offset=16).reshape(-1, 28, 28)
            labels = np.array(recipe.labels)[np.frombuffer(y, np.uint8, offset=8)]
            write_arrays(folder / f"{split}.npz", {"x": images, "y": labels}, compress=True)
    elif recipe.format == "sites":
        for name, path in zip(recipe.sites.values(), files.values(), strict=True):
            write_text(folder / name, _read_site(recipe, path).to_csv(index=False))
    else:
        frame = _split(recipe, _clean(recipe, _READERS[recipe.format](recipe, files)))
        for split, rows in frame.groupby(frame.pop("split")):
            write_text(folder / f"{split}.csv", rows.to_csv(index=False))


def _read_site(recipe: Recipe, path: Path) -> pd.DataFrame:
    """Name the columns and map the labels in the last one. Other cells keep their spelling."""
    schema = read_json(Path(str(bundled_schema(recipe.folder))))
    names = [field["name"] for field in schema["fields"]]
    frame = pd.read_csv(path, names=names, dtype=str, na_filter=False)
    return frame.replace({names[-1]: recipe.label_map})


def _read_regex(recipe: Recipe, files: Files) -> pd.DataFrame:
    """Append each match's named groups to the columns, which can come from separate files."""
    columns = defaultdict(list)
    for file, path in files.items():
        text = path.read_text(encoding="utf-8", errors="replace")
        for match in re.finditer(file.pattern or recipe.pattern, text, re.MULTILINE):
            row: dict[str, str | None] = {k: v or "" for k, v in match.groupdict().items()}
            row |= {"domain": file.domain, "split": file.split} if "label" in row else {}
            for name, value in row.items():
                columns[name].append(value)
    return pd.DataFrame(columns).dropna(axis="columns", how="all")


def _read_reviews(recipe: Recipe, files: Files) -> pd.DataFrame:
    """Read scraped reviews, which contain HTML entities and duplicates."""
    frame = _read_regex(recipe, files).map(html.unescape)
    return frame[~frame["text"].map(normalize_text).duplicated()]


def _read_csv(recipe: Recipe, files: Files) -> pd.DataFrame:
    frames = (pd.read_csv(p, na_filter=False).assign(split=f.split) for f, p in files.items())
    return pd.concat(frames, ignore_index=True)


def _read_clinc(recipe: Recipe, files: Files) -> pd.DataFrame:
    data, domains = map(read_json, files.values())
    domain = {label: name for name, labels in domains.items() for label in labels}
    splits = {"train": data["train"], "validation": data["val"], "test": data["test"]}
    rows = [(text, y, domain[y], split) for split, pairs in splits.items() for text, y in pairs]
    return pd.DataFrame(rows, columns=["text", "label", "domain", "split"])


def _read_dailydialog(recipe: Recipe, files: Files) -> pd.DataFrame:
    """Read SILICONE's CSV files, holding out a tenth of the dialogues, and RECCON's JSON file."""
    *tables, (reccon, path) = files.items()
    table = _read_csv(recipe, dict(tables))
    ids = table["split"].map({"train": "va_", "test": "te_"}) + table["Dialogue_ID"].astype(str)
    dialogues = sorted(ids[table["split"] == "train"].unique())
    random.Random(0).shuffle(dialogues)
    splits = table["split"].mask(ids.isin(dialogues[: len(dialogues) // 10]), "validation")
    rows = list(zip(table["Utterance"], table["Emotion"], ids, splits, strict=True))
    for name, (turns,) in read_json(path).items():
        rows += [(turn["utterance"], turn["emotion"], name, reccon.split) for turn in turns]
    frame = pd.DataFrame(rows, columns=["text", "label", "dialogue_id", "split"])
    return frame.assign(utterance_id=frame.groupby(["split", "dialogue_id"]).cumcount())


def _read_newsgroups(recipe: Recipe, files: Files) -> pd.DataFrame:
    """Read the posts without headers, quotes and signatures, which give away the newsgroup."""
    rows = []
    with tarfile.open(next(iter(files.values()))) as archive:
        for member in archive:
            if member.isfile() and (file := archive.extractfile(member)):
                folder, label, _ = member.name.split("/")[-3:]
                body = file.read().decode("latin-1").partition("\n\n")[2]
                lines = _SIGNATURE.split(body)[0].splitlines()
                text = "\n".join(line for line in lines if not _QUOTE.search(line))
                rows.append((text, label, folder.rpartition("-")[2]))
    return pd.DataFrame(sorted(rows), columns=["text", "label", "split"])


def _read_taxinli(recipe: Recipe, files: Files) -> pd.DataFrame:
    """Split 70/10/20 by a hash of the premise, since several pairs can share one."""

    def split_of(premise: str) -> str:
        digest = hashlib.sha256(" ".join(premise.split()).encode()).digest()
        fraction = int.from_bytes(digest) / 256 ** len(digest)
        return "test" if fraction < 0.2 else "validation" if fraction < 0.3 else "train"

    frame = pd.read_csv(next(iter(files.values())), sep="\t", na_filter=False)
    return frame.assign(split=frame["prem"].map(split_of))


_READERS = {
    "regex": _read_regex,
    "reviews": _read_reviews,
    "csv": _read_csv,
    "clinc": _read_clinc,
    "newsgroups": _read_newsgroups,
    "dailydialog": _read_dailydialog,
    "taxinli": _read_taxinli,
}


def _clean(recipe: Recipe, frame: pd.DataFrame) -> pd.DataFrame:
    """Select the columns, normalize whitespace, encode the labels and drop long texts."""
    if recipe.columns:
        rows = frame.to_dict("records")
        templates = recipe.columns | {"split": "{split}"}
        frame = pd.DataFrame({name: map(t.format_map, rows) for name, t in templates.items()})
    frame = frame.map(lambda cell: " ".join(_CONTROL_CHARACTERS.sub(" ", str(cell)).split()))
    indices = {key: i for i, name in enumerate(recipe.labels) for key in (str(i), name)}
    frame["label"] = [indices[recipe.label_map.get(label, label)] for label in frame["label"]]
    if recipe.max_words:
        frame = frame[frame["text"].str.count(" ") < recipe.max_words].copy()
    return frame


def _split(recipe: Recipe, frame: pd.DataFrame) -> pd.DataFrame:
    """Hold out stratified splits, and drop empty texts and copies of evaluation texts."""
    strata = frame["domain"] + frame["label"].astype(str) if "domain" in frame else frame["label"]
    for split, size in recipe.hold_out.items():
        rows = frame.index[frame["split"] == "train"]
        _, held_out = train_test_split(rows, test_size=size, stratify=strata[rows], random_state=0)
        frame.loc[held_out, "split"] = split
    if "text" not in frame or "dialogue_id" in frame:  # dialogues must stay complete
        return frame
    frame = frame[frame["text"] != ""]
    rank = frame["split"].map(("test", "validation", "train").index)
    return frame[rank == rank.groupby(frame["text"].map(normalize_text)).transform("min")]
