"""Bind a deployed site's brought teacher to its own file, and check it on a job's samples."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from fedkd.app.prepare.brought_checks import SiteCheck, describe_unchecked, must_stay_unchecked
from fedkd.data.readers.sources import ResolvedSource
from fedkd.data.samples import Samples
from fedkd.data.types.base import Inputs
from fedkd.data.types.text import Texts
from fedkd.errors import DeployError, Notice
from fedkd.federation.client_config import ClientConfig
from fedkd.federation.client_settings import ClientSettings
from fedkd.federation.protocol.job import PublicData
from fedkd.models import parse_teacher
from fedkd.models.teachers.base import PretrainedTeacher
from fedkd.models.teachers.originals import Originals
from fedkd.models.teachers.site import BroughtSite, describe_site, known_spellings
from fedkd.models.teachers.user_tables import match_source


def check_brought_teacher(
    settings: ClientSettings,
    config: ClientConfig,
    public: PublicData,
    transfer: Inputs,
    splits: tuple[Samples, Samples],
) -> tuple[BroughtSite | None, Sequence[Notice]]:
    """Return what the teacher needs in the run, or None if the run trains it, and any warnings.

    Call this in the client's directory.

    Args:
        settings: The client's settings.
        config: Its configuration for one seed.
        public: The job's data of that seed.
        transfer: Their transfer set, or its placeholders.
        splits: The client's training and test samples.

    Raises:
        FedkdError: If the teacher cannot predict the transfer set.
    """
    teacher = parse_teacher(settings.teacher, "teacher")
    if not isinstance(teacher, PretrainedTeacher):
        return None, ()
    data = settings.data
    train, test = splits
    labeled = train if len(train) else test
    paths = {"train": data.path, "test": data.test}
    files = {split: (Path(path),) for split, path in paths.items() if path and len(labeled)}
    source = ResolvedSource(settings.name, settings.name, files)
    categories = known_spellings([teacher])
    layout, own = match_source(source, labeled.inputs, data, categories)
    real = None if config.sampling else transfer[: len(transfer) - public.num_augmented]
    originals = None if real is None else Originals.of_keys(real, _verified(public.originals, real))
    site = BroughtSite(
        describe_site(labeled.inputs, transfer, layout, own, originals, categories=categories)
    )
    check = SiteCheck(settings.name, labeled, transfer, config.class_names)
    site, notices = check.run(teacher.at_site(table=config.class_table, stores={}), site)
    if must_stay_unchecked(teacher):
        return site.for_run(test.inputs[:0]), [*describe_unchecked([settings.name][: len(labeled)])]
    return site.for_run(test.inputs), notices


def _verified(originals: Mapping[int, str], transfer: Inputs) -> Mapping[int, str]:
    """Refuse a job whose unparsed texts are not those of its transfer set, as all checks see it."""
    parsed = Texts(text.strip() for text in originals.values()).without_html()
    expected = [transfer[index] if index < len(transfer) else None for index in originals]
    if originals and (not isinstance(transfer, Texts) or list(parsed) != expected):
        message = "The job's texts for trained teachers differ from its transfer set."
        raise DeployError(message, code="malformed_job")
    return originals
