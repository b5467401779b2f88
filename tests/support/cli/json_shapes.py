"""The shape of a JSON document, in a notation that people can read and tests can compare."""

from typing import Any

_ALIKE_VALUES_MIN = 3


def shape_of(value: Any) -> str:
    """The field names of a JSON value, in order and nested, such as `{a, b: {c}, d: [{e}]}`.

    An object whose members all have the same shape is written as a map: `{NAME: {c}}`.
    """
    if isinstance(value, list):
        shapes = list(dict.fromkeys(shape_of(each) for each in value))
        inner = [shape for shape in shapes if shape]
        return f"[{' or '.join(inner)}]" if inner else "[]"
    if not isinstance(value, dict):
        return ""

    field_shapes = {name: shape_of(each) for name, each in value.items()}
    distinct_shapes = set(field_shapes.values())
    if len(field_shapes) >= _ALIKE_VALUES_MIN and len(distinct_shapes) == 1 and "" not in distinct_shapes:
        return f"{{NAME: {distinct_shapes.pop()}}}"
    return "{" + ", ".join(name if not shape else f"{name}: {shape}" for name, shape in field_shapes.items()) + "}"
