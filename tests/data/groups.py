"""A scenario on a table with several records per person."""

from fedkd.app.scenario.load import parse_scenario


def scenario(frame=None, tables=None, **data):
    if frame is not None:
        frame.to_csv("a.csv", index=False)
    defaults = {"source": "a.csv", "input_type": "table", "label_column": "outcome"}
    defaults |= {"group_column": "patient_id", "transfer": {"from": "train", "max_samples": 100}}
    values = {"name": "a", "data": defaults | data, "method": [{"name": "cross-entropy"}]}
    models = {"teacher": {"model": "mlp"}, "student": {"model": "mlp"}}
    return parse_scenario(values | models | {"clients": {"count": 2}} | (tables or {}))
