"""REST: a client generated from a release's OpenAPI document still works, and calls get the recorded responses.

Documents are compared by structure. Descriptions and the names of schemas may change.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import scenario
from cluster import NODES, Cluster, running
from version import Finding, Version, records

# In the directory of a release.
OPENAPI = "openapi.json"

Json = dict[str, Any]


@dataclass
class Shape:
    """The values allowed at one path of a request or a response, over all alternatives of its schema."""

    is_required: bool = False
    # Empty if any type is allowed.
    types: set[str] = field(default_factory=set)
    # Empty unless the values are listed.
    values: set[str] = field(default_factory=set)
    # As JSON.
    default: str | None = None


# A path is a parameter, or a status and a media type, followed by the names of fields.
Shapes = dict[tuple[str, ...], Shape]


def check(version: Version) -> Iterator[Finding]:
    with running(version) as cluster:
        now = fetch(cluster)
    for release, file in records(OPENAPI):
        then = json.loads(file.read_text())
        for path, methods in then["paths"].items():
            for method in methods:
                yield f"{release}: OpenAPI of {method.upper()} {path}", list(changed(then, now, path, method))
    yield from scenario.check("rest", version)


def record(version: Version, release: Path) -> None:
    with running(version) as cluster:
        (release / OPENAPI).write_text(json.dumps(fetch(cluster), separators=(",", ":")) + "\n")
    scenario.record("rest", version, release)


def fetch(cluster: Cluster) -> Json:
    with cluster.connect(NODES[0]) as connection:
        connection.request("GET", "/openapi.json")
        return dict(json.load(connection.getresponse()))


def changed(then: Json, now: Json, path: str, method: str) -> Iterator[str]:
    old = then["paths"][path][method]
    new = now["paths"].get(path, {}).get(method)
    if new is None:
        yield "the route is gone"
        return
    if new["operationId"] != old["operationId"]:
        yield f"its operationId is {new['operationId']}, not {old['operationId']}"
    yield from changed_request(request(then, old), request(now, new))
    yield from changed_responses(responses(then, old), responses(now, new))


def changed_request(then: Shapes, now: Shapes) -> Iterator[str]:
    """A request may accept more than it did, and may not require more."""
    yield from removed(then, now)
    for path, new in now.items():
        old = then.get(path)
        is_sent_by_old_clients = len(path) == 1 or path[:-1] in then
        if new.is_required and is_sent_by_old_clients and not (old and old.is_required):
            yield f"{' '.join(path)} is now required"
        if old and new.types and not (old.types and old.types <= new.types):
            yield f"{' '.join(path)} takes {describe(new.types)}, not {describe(old.types)}"
        if old and new.values and not old.values:
            yield f"{' '.join(path)} now takes only {describe(new.values)}"
        if old and old.default and new.default and old.default != new.default:
            yield f"the default of {' '.join(path)} is {new.default}, not {old.default}"


def changed_responses(then: Shapes, now: Shapes) -> Iterator[str]:
    """A response may have more fields and listed values, but no other types."""
    yield from removed(then, now)
    for path, old in then.items():
        new = now.get(path)
        if new and old.is_required and not new.is_required:
            yield f"{' '.join(path)} may now be missing"
        if new and old.types and not (new.types and new.types <= old.types):
            yield f"{' '.join(path)} is {describe(new.types)}, not {describe(old.types)}"


def removed(then: Shapes, now: Shapes) -> Iterator[str]:
    for path, old in then.items():
        if path not in now:
            yield f"{' '.join(path)} is gone"
        elif now[path].values and (gone := old.values - now[path].values):
            yield f"{' '.join(path)} is no longer {describe(gone)}"


def describe(alternatives: set[str]) -> str:
    return " or ".join(sorted(alternatives)) or "anything"


def request(document: Json, operation: Json) -> Shapes:
    shapes: Shapes = {}
    for reference in operation.get("parameters", ()):
        parameter = resolve(document, reference)
        path = (f"{parameter['in']} parameter {parameter['name']}",)
        collect(document, parameter["schema"], path, shapes)
        shapes[path].is_required = parameter.get("required", False)
    if "requestBody" in operation:
        body = resolve(document, operation["requestBody"])
        shapes["body",] = Shape(is_required=body.get("required", False))
        for media_type, content in body["content"].items():
            collect(document, content.get("schema", {}), ("body", media_type), shapes)
    return shapes


def responses(document: Json, operation: Json) -> Shapes:
    shapes: Shapes = {}
    for status, reference in operation["responses"].items():
        response = resolve(document, reference)
        name = f"response {status}"
        shapes[name,] = Shape()
        for header in response.get("headers", ()):
            shapes[name, f"header {header}"] = Shape()
        for media_type, content in response.get("content", {}).items():
            collect(document, content.get("schema", {}), (name, media_type), shapes)
    return shapes


def collect(document: Json, schema: Json | bool, path: tuple[str, ...], shapes: Shapes) -> None:
    """Adds the shapes of a schema and of all its fields. No schema of the API is recursive."""
    shape = shapes.setdefault(path, Shape())
    if isinstance(schema, bool):
        return
    if "$ref" in schema:
        collect(document, resolve(document, schema), path, shapes)
    for alternative in (*schema.get("anyOf", ()), *schema.get("oneOf", ()), *schema.get("allOf", ())):
        collect(document, alternative, path, shapes)
    types = schema.get("type", [])
    shape.types.update([types] if isinstance(types, str) else types)
    shape.values.update(map(json.dumps, [schema["const"]] if "const" in schema else schema.get("enum", ())))
    if "default" in schema:
        shape.default = json.dumps(schema["default"])
    for name, inner in schema.get("properties", {}).items():
        collect(document, inner, (*path, name), shapes)
        shapes[(*path, name)].is_required |= name in schema.get("required", ())
    for keyword, name in (("items", "[]"), ("additionalProperties", "*")):
        if isinstance(schema.get(keyword), dict):
            collect(document, schema[keyword], (*path, name), shapes)


def resolve(document: Json, item: Json) -> Json:
    """The target of a reference, or the item itself if it is not a reference."""
    if "$ref" not in item:
        return item
    target = document
    for name in item["$ref"].removeprefix("#/").split("/"):
        target = target[name]
    return target
