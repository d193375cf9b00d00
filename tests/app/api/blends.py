"""Make a site's teacher part of its client model, whatever cross-validation would choose."""

from fedkd.models.personalization import blend
from fedkd.models.personalization.own_model import OwnModel


def always_blend_the_teacher(monkeypatch) -> None:
    """Give the teacher's model half of each blend, and let no rival replace it."""
    monkeypatch.setattr(OwnModel, "families", lambda self, data: [[self]])
    monkeypatch.setattr(blend, "_select_weight", lambda *_: 0.5)
