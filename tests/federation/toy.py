"""Plugin algorithms that add integers, and helpers that simulate them."""

import cProfile
import os
from itertools import count
from pathlib import Path
from typing import Any, Literal

import numpy as np
from scipy.optimize import brentq
from scipy.special import softmax
from scipy.stats import norm

from fedkd.algorithms import Algorithm, ClippedSums, Input, Predictions, Step, Sums

EXAMPLES = Path(__file__).parents[2] / "examples"
ONE = {"x": (1,)}
_calls = count()


def toy(out: Path, name: str = "add", **settings: Any) -> dict[str, Any]:
    """Return a scenario with four clients of 20 samples. Dotted keys can be added to it."""
    return {
        "plugins": [
            __file__,
            *(str(EXAMPLES / f"{n}.py") for n in ("class_shares", "sharpen")),
        ],
        "data": {"source": "generated:clusters", "max_samples": 80},
        "clients": {"count": 4},
        "algorithm": {"name": name, **settings},
        "run": {"output_dir": str(out), "max_retries": 0},
    }


def with_student(out: Path, name: str = "sharpen", **settings: Any) -> dict[str, Any]:
    """Return ``toy`` for an algorithm that has a student."""
    changes = {"method": "cross-entropy", "data.transfer.max_samples": 200, "run.baselines": False}
    return toy(out, name, **settings) | changes


def write_my_fd(folder: Path) -> Path:
    """Write a plugin that is the built-in FD under the name "my-fd", and return its file."""
    source = (EXAMPLES.parent / "fedkd/algorithms/fd.py").read_text("utf-8")
    folder.mkdir(exist_ok=True)
    (folder / "my_fd.py").write_text(source.replace('"fd"', '"my-fd"'), "utf-8")
    return folder / "my_fd.py"


def gaussian_epsilon(noises, delta=1e-5):
    """Compose Gaussian mechanisms exactly (Dong et al., 2022, Corollaries 2.13 and 3.3)."""
    mu = sum(noise**-2 for noise in noises) ** 0.5
    return brentq(
        lambda e: norm.cdf(mu / 2 - e / mu) - np.exp(e) * norm.cdf(-mu / 2 - e / mu) - delta, 0, 50
    )


class Add(Algorithm):
    """In round r, the server sends r, and each client releases the sum of all that it was sent."""

    name: Literal["add"] = "add"
    required: bool = True
    individual: bool = False
    mistake: str = ""

    def schedule(self, facts):
        options = {"required": self.required, "individual": self.individual, "keeps_state": True}
        for index in (1, 2):
            inputs = {"term": Input("term", index, ONE)}
            sums = Sums(ONE, max_norm=1, precision=1e-9 if self.mistake == "overflow" else None)
            yield Step("add", index, self.add, sums, reveals="a toy sum", inputs=inputs, **options)

    def add(self, site, term):
        file = site.state_dir / "total.npy"
        total = term["x"] + (np.load(file) if file.is_file() else 0)
        np.save(file, total)
        if os.getenv("TOY_FAILS"):
            raise ZeroDivisionError("secret-cell")
        wrong = {
            "shape": [1, 2],
            "norm": [1e6],
            "nan": [np.nan],
            "process": [os.getpid() % 997 / 99],
        }
        return {"x": wrong.get(self.mistake, total)}

    def run(self, federation):
        offset = next(_calls) % 7 if self.mistake == "unseeded" else 0
        totals = []
        for index in (1, 2):
            if self.mistake != "unsent":
                federation.send("term", index, {"x": [index + offset]})
            total = federation.sum("add", index)
            totals.append(total["x"][0] if total else -1)
        if self.mistake == "resent":
            federation.send("term", 1, {"x": [9]})
        if self.mistake == "parts":
            return {"parts": len(total.parts)}
        if self.individual or self.mistake == "gather":
            return {name: own["x"] for name, own in federation.gather("add", 2).items()}
        first, second = (federation.once("key", lambda n=n: {"n": np.array(n)}) for n in (5, 6))
        result = {"totals": totals, "once": [first["n"], second["n"]]}
        return None if self.mistake == "result" else result


class Echo(Algorithm):
    """The kth client gets k times the number k, and releases their sum."""

    name: Literal["echo"] = "echo"
    mistake: str = ""

    def schedule(self, facts):
        own = Input("term", 2, {"x": (4,)}, at_most=True, per_client=self.mistake != "undeclared")
        options = {"reveals": "its input", "required": False}
        yield Step("greet", 1, lambda site: None)
        for index, inputs in ((1, {}), (2, {"term": own})):
            yield Step("echo", index, self.echo, Sums(ONE, max_norm=1), inputs=inputs, **options)

    def echo(self, site, term):
        return {"x": [term["x"].sum()]}

    def run(self, federation):
        first, *others = federation.clients
        recipients = {"broadcast": [None], "unsent": others, "resent": [first, first]}
        for k, client in enumerate(recipients.get(self.mistake, federation.clients), 1):
            federation.send("term", 2, {"x": [k] * k}, to=client)
        return {"x": [part.arrays["x"][0] for part in federation.sum("echo", 2).parts]}


class Idle(Algorithm):
    """Counts the function calls of server and clients in the last four of up to 20 empty rounds."""

    name: Literal["idle"] = "idle"
    rounds: int = 1

    def schedule(self, facts):
        options = {"reveals": "its input", "keeps_state": True}
        for index in range(self.rounds):
            inputs = {"term": Input("term", index, ONE)}
            yield Step("idle", index, self.idle, Sums(ONE, max_norm=1), inputs=inputs, **options)

    def idle(self, site, term):
        return term

    def run(self, federation):
        def take_round(index):
            federation.send("term", index, {"x": [1]})
            federation.sum("idle", index)

        rounds = range(min(self.rounds, 20))
        for index in rounds[:-4]:
            take_round(index)
        calls = []
        for index in rounds[-4:]:
            with cProfile.Profile() as profile:
                take_round(index)
            calls.append(sum(entry.callcount for entry in profile.getstats()))
        return {"calls": calls}


class Count(Algorithm):
    """Each record claims 1000 in the first value, with a bound of 2. The rest is only noise."""

    name: Literal["count"] = "count"
    remembers: bool = False

    def schedule(self, facts):
        for index in (1, 2, 3):
            sums = ClippedSums({"x": (2000,)}, max_norm=2)
            yield Step("count", index, self.term, sums, reveals="a toy count")

    def term(self, record):
        return {"x": 1000 * (np.arange(2000) == (next(_calls) % 2000 if self.remembers else 0))}

    def run(self, federation):
        totals = [federation.sum("count", index) for index in (1, 2, 3)]
        return {"x": [total["x"] for total in totals], "stddev": totals[0].stddev}


class Codistill(Algorithm):
    """Clients predict the queries, and then learn the mean on every other one."""

    needs_queries = True
    name: Literal["codistill-once"] = "codistill-once"

    def schedule(self, facts):
        options = {"keeps_state": True, "trains": True}
        rows = range(facts.num_queries)
        yield Step("vote", 0, self.vote, Predictions(rows), reveals="votes", **options)
        mean = Input("mean", 0, {"probs": (facts.num_queries, facts.num_classes)})
        yield Step("learn", 0, self.learn, inputs={"mean": mean}, **options)

    def vote(self, site):
        site.model.train(2)
        probs = softmax(site.model.logits(site.queries), axis=1)
        probs[1::2] = 0
        return {"probs": probs}

    def learn(self, site, mean):
        site.model.distill(site.queries[::2], mean["probs"][::2], 1)

    def run(self, federation):
        total = federation.sum("vote", 0)
        federation.send("mean", 0, {"probs": total["probs"] / len(total.clients)})
        return {"probs": total["probs"], "learners": len(federation.sum("learn", 0).clients)}


class ReadStatistic(Add):
    """The server reads the statistic behind the queries."""

    needs_queries = True
    name: Literal["read-statistic"] = "read-statistic"

    def run(self, federation):
        return federation.sum("table_statistics", 0).arrays


class Teach(Count):
    """After its sums, the server teaches the labels that a test puts in ``lesson``."""

    student_source = "soft_labels"
    name: Literal["teach"] = "teach"

    def run(self, federation):
        arrays = super().run(federation)
        self.lesson(federation)
        return arrays

    def lesson(self, federation):
        facts = federation.facts
        federation.students.distill(np.ones((facts.num_queries, facts.num_classes)))


class WeighLocally(Algorithm):
    """A local step leaves the client's share in its state, for a later sum to use."""

    name: Literal["weigh-locally"] = "weigh-locally"

    def schedule(self, facts):
        yield Step("weigh", 1, self.weigh, weighted=True, keeps_state=True)

    def weigh(self, site):
        np.save(site.state_dir / "share.npy", site.share)

    def run(self, federation):
        return {"clients": len(federation.sum("weigh", 1).clients)}
