"""``fedkd.fit``, ``run`` and ``sweep``, the public functions that simulate.

This module is quick to import. Each function imports what it needs when it is called.
"""

# `inspect.signature` would evaluate these public annotations, whose types are imported late.
from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from fedkd._utils.garbage_collection import rare_collections
from fedkd._utils.logs import warn_all
from fedkd._utils.progress import show_progress
from fedkd._utils.session import open_session
from fedkd.app.api.fit_request import FitRequest
from fedkd.errors import Notice

if TYPE_CHECKING:
    from fedkd.algorithms import Algorithm
    from fedkd.app.binding.python_inputs import ScenarioLike
    from fedkd.app.run.run_result import RunResults
    from fedkd.app.sweep.results import SweepResults
    from fedkd.callbacks import Callback
    from fedkd.data.schema import DataSchema
    from fedkd.distillation.classifier import TrainedClassifier


@rare_collections()
def fit(
    sites: Iterable[Any] | Mapping[Any, Any] | str | Path,
    label: str | None = None,
    *,
    public: Any = None,
    share: Literal["probabilities", "validation", "embeddings", "statistics"] | None = None,
    parent: RunResults | TrainedClassifier | str | Path | None = None,
    topics: int | None = None,
    student: Any = None,
    teachers: Any = None,
    training_step: Callable[..., Any] | None = None,
    algorithm: str | Algorithm | Mapping[str, Any] | Sequence[Any] | None = None,
    method: str | Mapping[str, Any] | Sequence[Any] | None = None,
    epsilon: float | Literal[False] | None = None,
    schema: DataSchema | Mapping[str, Any] | str | Path | None = None,
    text: str | Sequence[str] | Literal[False] | None = None,
    group: str | Literal[False] | None = None,
    bins: int | Sequence[float] | None = None,
    cv: int | None = None,
    n_jobs: int | None = None,
    overrides: Mapping[str, Any] | None = None,
    fresh: bool = False,
    callbacks: Sequence[Callback] = (),
    progress: bool = True,
) -> RunResults:
    """Simulate a federation of sites on this machine, and train one classifier or topic model.

    This infers a scenario as ``fedkd init`` does, prints any warnings to standard error and runs
    it. A fifth of each site's samples are held out for testing, unless you pass ``cv``.

    Args:
        sites: A list, or a dict by name, of DataFrames, Hugging Face or torch Datasets, files or
            ``(X, y)`` pairs. ``X`` is a DataFrame, texts or an array of shape (num_samples, ...),
            and ``y`` has shape (num_samples,). ``(X, y, groups)`` adds each sample's person or
            recording, with the shape of ``y``. A directory of files or a ``groupby`` works too.
            A DataFrame's dtypes come before any guess. Repeated numbers are categories if they are
            strings or an unordered ``category``, whose "NA" is not missing. A named index level can
            be the ``group``, ``label`` or ``text``, but is an input only if ``schema`` lists it.
        label: Name of the label column. By default, it is inferred if that is unambiguous.
        public: Unlabeled samples that all parties may see, for the teachers to predict. They can
            have any form that a site's inputs have. By default, the queries are synthetic.
        share: The most that may leave a site, as a shorthand for ``privacy.allow``.
            "probabilities" are the teachers' output distributions. "validation" adds losses on
            held-out rows, which select and calibrate the student, and "embeddings" adds what LELP
            needs instead. "statistics" allows everything, and is the default unless
            a ``parent`` shared less.
        parent: An earlier result, student, or directory of either, to update instead of training
            afresh. The sites may add classes, columns and categories, and may lack old classes.
            The update keeps its privacy settings, public samples, columns and class order, unless
            you pass others. The result's ``comparison`` scores both students.
        topics: The number of topics to find in the sites' texts, instead of classifying them. A
            site can then be a plain list of texts. Any labels only score the topics, and come from
            ``label`` or a column of that name. ``student`` names a sentence encoder, without which
            the texts are clustered by TF-IDF. ``group`` is not inferred.
        student: A built-in model's name, a scikit-learn estimator or a function that returns an
            ``nn.Module``, as in :func:`run`. The default suits the inputs.
        teachers: One such model for all sites, a list with one per site, or a dict by site name.
            A model that is already trained is used as it is, as in :func:`run`. If the student is
            your module, the sites without a teacher of their own train that module.
        training_step: A function ``(module, inputs, loss_fn) -> loss`` that trains your modules.
        algorithm: An algorithm's name such as "fedmd", an instance of your own ``Algorithm``, its
            ``[[algorithm]]`` table such as ``{"rounds": 3}``, or a list of these to compare. By
            default, fedkd chooses anchored rounds, or private votes with ``epsilon``.
        method: The distillation method's name, its ``[[method]]`` table such as
            ``{"name": "knot", "weights": "bias"}``, or a list of these to compare. The default is
            KNOT, to which an ordered categorical or a binned label gives an ordinal ground cost.
        epsilon: Each site's differential privacy budget for this call. By default there is no
            guarantee, except that an update spends what its ``parent`` did, unless this is False.
            The noise is secret, so only the same run directory gives the same student again.
        schema: A table's input columns with their public ranges or categories, as a Table Schema
            dict, a ``DataSchema`` or a JSON file. Tables need it with ``epsilon``, and with
            ``share`` unless there are ``public`` rows. Otherwise it is drafted from the data.
            An array's columns are named x0, x1, ...
        text: Name of the text column, the two names of a text pair in order, or False for a table.
            Inferred by default, and never a table if you name a text model. In ``(X, y)``, pairs
            are a list of tuples.
        group: The column that identifies a person, ticket or document with several rows, or False
            for none. It can also be a key of a Dataset's items, or an array in npz files. Inferred
            by default in tables and texts.
        bins: The number of bins or the bin edges of a continuous label, or 0 if its values are
            classes. Inferred by default, but ``epsilon`` needs public edges.
        cv: The number of cross-validation folds, each of which is one more run. The student then
            holds out no test set, and every score is out-of-fold. A ``group`` stays in one fold.
            ``epsilon`` covers that student alone, not the folds.
        n_jobs: The number of CPU cores to use, or -1 for all. With 1, no worker process starts. The
            default is all of them, or as many as fit on the GPUs. It is 1 for your own code and
            for deep models on the CPU. It can only change the rounding of large models.
        overrides: Scenario keys to change, as in :func:`run`, such as ``{"seeds": [0, 1, 2]}``.
        fresh: Whether to train everything again, in a new directory, as in :func:`run`.
        callbacks: :class:`Callback` objects, which receive each round's blend loss live.
        progress: Whether to show progress bars and the lines for stages and rounds.

    Returns:
        The results. ``student`` is a scikit-learn classifier, and ``sites`` has each site's gain.
        With ``topics``, it is a :class:`TopicModel`.

    Raises:
        ValueError: If the data or an argument is invalid. If ``epsilon`` lacks a schema, the
            error's ``value`` is a draft to edit.
        TypeError: If a site has an unsupported type.
        FedkdError: If the run fails. Fix the cause, and resume as the message says.

    Example:
        >>> result = fit({"north": north, "south": south}, label="disease")  # doctest: +SKIP
        >>> result.student.predict(new_patients)  # doctest: +SKIP
        >>> fit([north_texts, south_texts], topics=20).student.top_words(5)  # doctest: +SKIP
    """
    request = FitRequest(
        sites=sites,
        label=label,
        public=public,
        share=share,
        parent=parent,
        topics=topics,
        student=student,
        teachers=teachers,
        training_step=training_step,
        algorithm=algorithm,
        method=method,
        epsilon=epsilon,
        schema=schema,
        text=text,
        group=group,
        bins=bins,
        cv=cv,
        n_jobs=n_jobs,
        overrides=overrides,
        fresh=fresh,
        callbacks=callbacks,
        progress=progress,
    )
    from fedkd.app.api.early_workers import start_workers_early

    start_workers_early(request)
    from fedkd.app.api.fit import fit_sites

    return fit_sites(request)


@rare_collections()
def run(
    scenario: ScenarioLike,
    overrides: Mapping[str, Any] | None = None,
    *,
    student: Any = None,
    teachers: Any = None,
    training_step: Callable[..., Any] | None = None,
    fresh: bool = False,
    callbacks: Sequence[Callback] = (),
    progress: bool = True,
) -> RunResults:
    """Simulate a scenario on this machine, once per seed.

    Earlier results for the same settings and data are reused, with a message on standard error. So
    is each row that an earlier comparison has finished. Whatever runs your own code, such as a
    module, function or plugin, is computed again by every call, unless you set
    ``run.code_version``.

    Args:
        scenario: The name of a bundled example, a TOML file, a dict or a ``Scenario``. In a dict,
            data sources may be DataFrames, Hugging Face or torch Datasets or ``(X, y)`` arrays,
            ``method`` a list of ``Method`` classes or instances, and ``clients.partition`` a
            flwr-datasets ``Partitioner``. ``data.schema`` may be a dict or a ``DataSchema``.
        overrides: Settings to change, with dotted keys or as nested dicts. None removes a key.
        student: A built-in model's name, a scikit-learn estimator, a function that returns an
            ``nn.Module``, or a dict with one of these as ``model`` and its hyperparameters.
        teachers: One such model for all clients, a list with one per client, or a dict by client
            name. An existing model is used as it is: a fitted classifier, a prediction function, a
            Hub ID or model directory, a Transformers pipeline, or a PEFT or SetFit model.
        training_step: A function ``(module, inputs, loss_fn) -> loss`` that trains your modules in
            place of ``loss_fn(module(inputs))``.
        fresh: Whether to train everything again, in a new directory. Earlier results are kept.
        callbacks: :class:`Callback` objects, which receive each round's blend loss live.
        progress: Whether to show progress bars and the lines for stages and rounds.

    Returns:
        The metrics as a DataFrame, the student, and the paths of the results and the HTML report.

    Raises:
        ValueError: If a setting or an in-memory dataset is invalid.
        TypeError: If an object is not supported, such as an ``nn.Module`` instance as a teacher.
        FedkdError: If the run fails. Fix the cause, and resume as the message says.

    Example:
        >>> from tempfile import TemporaryDirectory
        >>> small = {"data.max_samples": 300, "data.transfer.max_samples": 100, "method": "kd"}
        >>> with TemporaryDirectory() as folder:
        ...     result = run("quickstart", {**small, "baseline": None, "run.output_dir": folder})
        ...     "accuracy" in result.metrics
        True
    """
    from fedkd.app.api.scenarios import simulate, simulating
    from fedkd.app.binding.python_inputs import open_scenario
    from fedkd.app.binding.python_models import with_models

    overrides = with_models(
        overrides, student=student, teachers=teachers, training_step=training_step
    )
    with (
        simulating(),
        show_progress(progress),
        open_scenario(scenario, overrides, fresh=fresh) as resolved,
    ):
        return simulate(resolved, callbacks=callbacks)


@rare_collections()
def sweep(
    scenario: ScenarioLike,
    grid: Mapping[str, Iterable[Any]] | None = None,
    overrides: Mapping[str, Any] | None = None,
    *,
    fresh: bool = False,
    progress: bool = True,
) -> SweepResults:
    """Run a scenario for each combination of values, like ``fedkd sweep``.

    A sweep over ``privacy.epsilon`` gives one curve per method, with DP-FedAvg and the statistics
    alone as baselines. Any other sweep gives one curve per student and baseline. Completed runs are
    reused.

    Args:
        scenario: The scenario, as in :func:`run`.
        grid: The values to try, by dotted key. They replace the scenario's ``sweep.grid``. As in
            ``overrides``, they may be Python objects, such as a module's factory. Only a
            partitioner cannot be swept. Lambdas are told apart by their position, so change any
            ``run.code_version`` if you reorder them.
        overrides: Settings to change in all trials, as in :func:`run`.
        fresh: Whether to train all trials again, in new directories, as in :func:`run`.
        progress: Whether to show progress, as in :func:`run`.

    Returns:
        The numbers as a DataFrame (``table``), the path of the ``report`` and the figure
        (``plot()``). A failed trial warns, and has an error in ``trials``.

    Raises:
        ValueError: If the scenario, the grid or any trial is invalid. Nothing has run then.
        FedkdError: If no trial succeeds.

    Example:
        >>> results = sweep("heart-disease", {"privacy.epsilon": [1, 3, 8]})  # doctest: +SKIP
        >>> results.plot().savefig("heart.pdf")  # doctest: +SKIP
    """
    from fedkd.app.api.scenarios import simulating
    from fedkd.app.scenario.own_code import report_version
    from fedkd.app.sweep.python_grid import plan_python_sweep
    from fedkd.app.sweep.runner import run_sweep

    with simulating(), show_progress(progress), open_session(fresh=fresh):
        plan = plan_python_sweep(scenario, grid, overrides)
        with report_version([trial.scenario for trial in plan.trials], "python") as advice:
            results = run_sweep(plan)
    for entry in results.trials:
        if entry.result.error:
            message = f"The trial with {entry.trial.name} failed: {entry.result.error}"
            warn_all([Notice(f"{message} {advice}".rstrip(), code="trial_failed")])
    return results
