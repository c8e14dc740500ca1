"""The OpenAPI description of the REST interface."""

from collections.abc import Mapping
from functools import cache
from typing import Final, TypeAlias

import msgspec

from dwd.model.identity import Identity, Role
from dwd.system.host.version import program_version
from dwd.wire.admin.catalog import SQL, SqlReport
from dwd.wire.admin.command import AnyAdminCommand, AuditClass, allows
from dwd.wire.admin.parameters import parameters
from dwfs.gateway.rest import admin, links, sql
from dwfs.gateway.rest.entries import PREFIX, Entry, Listing
from dwfs.gateway.rest.files import PAGE_ENTRIES_MAX
from dwfs.gateway.rest.problems import MEDIA_TYPE, Problem

_Json: TypeAlias = Mapping[str, object]
_Schemas: TypeAlias = Mapping[type, _Json]
_STRING: Final = {"type": "string"}
_BOOLEAN: Final = {"type": "boolean"}
_KINDS: Final = {bool: "boolean", int: "integer", float: "number", str: "string"}
_BYTES: Final[_Json] = {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}


@cache
def document() -> bytes:
    """Return the description as JSON."""
    types: list[type] = [Entry, Listing, links.Link, Problem, Identity, sql.Query, SqlReport]
    types += (kind for command in admin.COMMANDS for kind in (command.request, command.report))
    references, components = msgspec.json.schema_components(types, ref_template="#/components/schemas/{name}")
    schemas = dict(zip(types, references, strict=True))
    paths = {
        f"{PREFIX}/{{path}}": _files(schemas),
        "/v1/user": {"get": _operation("getUser", "Show the caller", [], {200: _json("the user", schemas[Identity])})},
        sql.PATH: _sql(schemas),
        **{admin.path_of(command): _command(command, schemas) for command in admin.COMMANDS},
        "/healthz": _public("getLiveness", "Check that the gateway is running"),
        "/readyz": _public("getReadiness", "Check that the gateway can serve files; 503 if it cannot"),
    }
    problem = {"description": "an error", "content": {MEDIA_TYPE: {"schema": schemas[Problem]}}}
    return msgspec.json.encode(
        {
            "openapi": "3.1.0",
            "info": {"title": "DataWarehouse FS", "version": program_version()},
            "security": [{"token": []}],
            "paths": paths,
            "components": {
                "schemas": components,
                "responses": {"Problem": problem},
                "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            },
        }
    )


def _files(schemas: _Schemas) -> _Json:
    path = "the path from the root of the volume; each name is percent-encoded bytes"
    mode = _query(
        "mode", "the permissions of the file or the new directory", {**_STRING, "pattern": "^0?[01]?[0-7]{3}$"}
    )
    parents = _query("parents", "create missing parent directories", _BOOLEAN)
    conditions = [_header(name) for name in ("If-Match", "If-None-Match", "If-Unmodified-Since")]
    lifetime = {"type": "integer", "minimum": 1, "maximum": links.LIFETIME_S_MAX}
    reading = [
        _query("op", "default: read a file or list a directory", {**_STRING, "enum": ["read", "list", "stat", "link"]}),
        _query("expires", f"link: its lifetime in seconds (default {links.LIFETIME_S})", lifetime),
        _query("snapshot", "read from this snapshot", _STRING),
        _query("limit", f"list: entries per page, at most {PAGE_ENTRIES_MAX}", {"type": "integer", "minimum": 1}),
        _query("cursor", "list: the `next_cursor` of the previous page", _STRING),
        _query("follow", "stat: follow a final symbolic link (default true)", _BOOLEAN),
        *conditions,
        *(_header(name) for name in ("If-Modified-Since", "Range", "If-Range")),
    ]
    described = {"application/json": {"schema": {"anyOf": [schemas[Listing], schemas[Entry], schemas[links.Link]]}}}
    found = {
        200: {
            "description": "the contents, a page of a listing, the attributes, or an expiring link",
            "content": {**_BYTES, **described},
        },
        206: {"description": "the requested range", "content": _BYTES},
        304: {"description": "not modified"},
    }
    changing = [
        {**_query("op", "the operation", {**_STRING, "enum": ["mkdir", "rename", "copy"]}), "required": True},
        _query("to", "rename, copy: the target's path from the root of the volume", _STRING),
        _query("replace", "rename: replace an existing target (default true)", _BOOLEAN),
    ]
    stored = {201: {"description": "created"}, 204: {"description": "replaced or renamed"}}
    storing = [mode, parents, *conditions, _header("Content-MD5"), _header("Repr-Digest")]
    removing = [_query("recursive", "also remove the contents of a directory", _BOOLEAN), *conditions]
    return {
        "parameters": [{"name": "path", "in": "path", "required": True, "description": path, "schema": _STRING}],
        "get": _operation("getPath", "Read a file, list a directory, or show attributes", reading, found),
        "head": _operation("headPath", "As GET, without the body", reading, dict.fromkeys(found, _described("as GET"))),
        "put": {
            **_operation("putFile", "Create or replace a file, atomically and durably", storing, stored),
            "requestBody": {"content": _BYTES},
        },
        "post": _operation(
            "changePath",
            "Create a directory, rename, or copy a file",
            [*changing, mode, parents],
            {200: _json("the directory exists", schemas[Entry]), **stored},
        ),
        "delete": _operation("deletePath", "Remove a file or directory", removing, {204: _described("removed")}),
    }


def _sql(schemas: _Schemas) -> _Json:
    roles = ", ".join(role for role in Role if allows(role, SQL))
    content = {"application/json": {"schema": schemas[SqlReport]}, sql.CSV: {"schema": _STRING}}
    operation = _operation(
        "runSql", "Run a read-only SQL query", [], {200: {"description": "rows", "content": content}}
    )
    body = {"required": True, "content": {"application/json": {"schema": schemas[sql.Query]}}}
    return {"post": {**operation, "description": f"`dwd sql`. Roles: {roles}.", "requestBody": body}}


def _command(command: AnyAdminCommand, schemas: _Schemas) -> _Json:
    name = "".join(word.title().replace("-", "") for word in command.words)
    roles = ", ".join(role for role in Role if allows(role, command))
    common = {"tags": ["admin"], "description": f"`dwd {command.name}`. Roles: {roles}."}
    reply = {200: _json("the command's report", schemas[command.report])}
    is_destructive = command.audit is AuditClass.DESTRUCTIVE
    confirm = [_query(admin.CONFIRMATION, "confirm a request that may lose data", _BOOLEAN)] if is_destructive else []
    body = {"requestBody": {"content": {"application/json": {"schema": schemas[command.request]}}}}
    methods = {"post": {**_operation(f"run{name}", command.summary, confirm, reply), **common, **body}}
    if admin.is_safe(command):
        query = []
        for field in parameters(command.request):
            schema = {"type": _KINDS[field.kind], **({"enum": field.choices} if field.choices else {})}
            parameter = _query(field.name, field.summary, {"type": "array", "items": schema} if field.many else schema)
            query.append({**parameter, "required": field.required})
        methods["get"] = {**_operation(f"get{name}", command.summary, query, reply), **common}
    return methods


def _operation(name: str, summary: str, inputs: object, responses: Mapping[int, object]) -> _Json:
    outcomes = {str(status): response for status, response in responses.items()}
    failure = {"default": {"$ref": "#/components/responses/Problem"}}
    return {"operationId": name, "summary": summary, "parameters": inputs, "responses": outcomes | failure}


def _public(name: str, summary: str) -> _Json:
    return {"get": {**_operation(name, summary, [], {200: _json("yes", {"type": "object"})}), "security": []}}


def _query(name: str, description: str, schema: _Json) -> _Json:
    return {"name": name, "in": "query", "description": description, "schema": schema}


def _header(name: str) -> _Json:
    return {"name": name, "in": "header", "schema": _STRING}


def _described(description: str) -> _Json:
    return {"description": description}


def _json(description: str, schema: _Json) -> _Json:
    return {"description": description, "content": {"application/json": {"schema": schema}}}
