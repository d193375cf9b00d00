"""The server side of a run that trains topic models.

This is the counterpart of :mod:`server.classifier_server`. The algorithm's server function returns
its models, which are saved as the run's students and scored on the server's documents.
"""

from fedkd.errors import ScenarioError
from fedkd.models.determinism import single_thread
from fedkd.models.training.checkpoints import checkpointing
from fedkd.results.seed_result import SeedResult
from fedkd.students.topic_scores import TopicScorer
from fedkd.topics.topic_model import TopicModel

from .algorithm_outputs import call_server_function
from .context import TopicContext
from .evaluation.result_file import model_files_hash
from .runtime import GridFederation


def run_topics(context: TopicContext) -> SeedResult:
    """Call a topic algorithm, and return the scores of its models.

    Raises:
        ScenarioError: If its server function does not return the models that it has announced.
    """
    folder = context.folder
    algorithm = context.plan.algorithm
    with single_thread(), checkpointing(folder.root, lambda: algorithm), folder.stage("topics"):
        models = call_server_function(GridFederation(context, algorithm, {}))
    names = context.plan.row_names
    if not isinstance(models, dict) or not all(
        isinstance(models.get(n), TopicModel) for n in names
    ):
        message = f"The `run` method of $value must return a `TopicModel` for each of {names}."
        raise ScenarioError(
            message, key="algorithm.name", value=algorithm.name, code="invalid_result"
        )
    scorer = TopicScorer(folder, context.plan.topics.preprocessing)
    scores = {}
    for name in names:
        models[name].save(folder.student(name))
        scores[name] = scorer.score(models[name])
    return SeedResult(
        folder,
        context.seed,
        scores,
        hashes={"student": {name: model_files_hash(folder, name) for name in scores}},
        vocab_size=len(models[names[0]].vocabulary),
    )
