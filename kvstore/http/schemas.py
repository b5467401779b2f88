"""The JSON Schemas of the API's structs, spelled in the way that client generators understand."""

from collections.abc import Iterable, Sequence
from typing import Any, get_args, get_type_hints

import msgspec
from msgspec import UnsetType
from msgspec import inspect as shapes_of

from kvstore.http.operations import REF, Schema, constraint


def schemas_of(structs: Sequence[type[msgspec.Struct]]) -> dict[str, Schema]:
    """The schemas of these structs and of all types that they contain, by name."""
    _, schemas = msgspec.json.schema_components(structs, ref_template=REF)
    for struct in _nested_structs(structs):
        _complete_schema(schemas[struct.__name__], struct)
    return {name: for_generators(schema) for name, schema in schemas.items()}


def for_generators(schema: Schema) -> Schema:
    """A copy of `schema` with what generators need to choose their types."""
    result = dict(schema)
    match schema:
        case {"discriminator": _, "anyOf": _}:
            result["oneOf"] = result.pop("anyOf")  # they would merge the alternatives of an anyOf into one type
        case {"type": [*kinds]}:
            del result["type"]
            result["oneOf"] = [{"type": kind} for kind in kinds]
        case {"enum": [str(), *_]}:
            result["type"] = "string"
        case {"type": "integer"}:
            result["format"] = "int64"  # their default has 32 bits
        case {"type": "array"}:
            result.setdefault("items", {})

    for keyword in ("items", "additionalProperties"):
        if isinstance(result.get(keyword), dict):
            result[keyword] = for_generators(result[keyword])
    for keyword in ("anyOf", "oneOf"):
        if keyword in result:
            result[keyword] = [for_generators(alternative) for alternative in result[keyword]]
    if "properties" in result:
        result["properties"] = {name: for_generators(member) for name, member in result["properties"].items()}
    return result


def _nested_structs(structs: Iterable[type[msgspec.Struct]]) -> list[type[msgspec.Struct]]:
    """These structs and all that they contain."""
    result: dict[type[msgspec.Struct], None] = {}

    def walk(shape: Any) -> None:
        if isinstance(shape, shapes_of.StructType) and shape.cls not in result:
            result[shape.cls] = None
            for field in shape.fields:
                walk(field.type)
        # The alternatives of a union, the items of a list, and the type behind an annotation.
        for inner in (*getattr(shape, "types", ()), getattr(shape, "item_type", None), getattr(shape, "type", None)):
            if inner is not None:
                walk(inner)

    for shape in shapes_of.multi_type_info(structs):
        walk(shape)
    return list(result)


def _complete_schema(schema: dict[str, Any], struct: type[msgspec.Struct]) -> None:
    """Adds what msgspec leaves out: which members are optional because they may be UNSET, and which pairs are
    exclusive.
    """
    hints = get_type_hints(struct)
    optional = {name for name, hint in hints.items() if UnsetType in get_args(hint)}
    if "required" in schema:
        schema["required"] = [name for name in schema["required"] if name not in optional]

    pairs = [
        {"oneOf": [{"required": [name]}, {"required": [f"{name}_base64"]}]} for name in getattr(struct, "EITHER", ())
    ]
    if pairs:
        schema |= constraint({"allOf": pairs})
