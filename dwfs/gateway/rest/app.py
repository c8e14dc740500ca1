"""The routes of the REST interface."""

from functools import partial
from typing import Final

import trio
from prometheus_client import generate_latest
from starlette.responses import Response
from starlette.routing import Route, Router
from starlette.types import ASGIApp

from dwd.model.errors import Unreachable
from dwd.model.ids import ROOT
from dwd.wire.messages import GetInode
from dwfs.gateway.core import cors
from dwfs.gateway.http.boundary import Boundary
from dwfs.gateway.http.exchange import Backend, Exchange, endpoint, no_route
from dwfs.gateway.rest import admin, files, links, openapi, sql
from dwfs.gateway.rest.entries import PREFIX
from dwfs.gateway.rest.problems import error_response
from dwfs.gateway.rest.requests import authenticate, json_response
from dwfs.gateway.rest.ui import routes as ui

_READY_S_MAX: Final = 2.0
_FILE_METHODS: Final = ("GET", "PUT", "POST", "DELETE")


def build(backend: Backend) -> ASGIApp:
    """Return the application."""
    routes = [
        Route(PREFIX + "/{path:path}", endpoint(files.handle), methods=_FILE_METHODS),
        Route(PREFIX, endpoint(files.handle), methods=_FILE_METHODS),
        Route(links.PREFIX + "/{path:path}", endpoint(links.handle)),
        Route(sql.PATH, endpoint(sql.handle), methods=("POST",)),
        Route("/v1/user", endpoint(_user)),
        Route("/healthz", endpoint(_alive)),
        Route("/readyz", endpoint(_ready)),
        Route("/metrics", endpoint(_metrics)),
        Route("/openapi.json", endpoint(_description)),
        Route("/v1/openapi.json", endpoint(_description)),
    ]
    for command in admin.COMMANDS:
        methods = ("GET", "POST") if admin.is_safe(command) else ("POST",)
        routes.append(Route(admin.path_of(command), endpoint(partial(admin.handle, command)), methods=methods))
    router = Router([*routes, *ui.routes()], redirect_slashes=False, default=no_route)
    return Boundary("rest", backend, router, error_response, b"x-request-id", _cors_rules)


async def _cors_rules(exchange: Exchange) -> list[cors.Rule]:
    """Allow other origins only the routes under /v1, all of which need a token."""
    return cors.rules_for(exchange.backend.options.cors_origins) if exchange.raw_path.startswith(b"/v1/") else []


async def _user(exchange: Exchange) -> Response:
    return json_response(await authenticate(exchange))


async def _alive(_: Exchange) -> Response:
    return json_response({"status": "ok"})


async def _ready(exchange: Exchange) -> Response:
    if exchange.backend.sessions.is_connected:
        with trio.move_on_after(_READY_S_MAX):
            await (await exchange.files()).client.call(GetInode(ROOT))
            return json_response({"status": "ok"})
    raise Unreachable("the daemon is not running, or its cluster has no leader")


async def _metrics(exchange: Exchange) -> Response:
    return Response(generate_latest(exchange.backend.metrics.registry), media_type="text/plain; version=0.0.4")


async def _description(_: Exchange) -> Response:
    return Response(openapi.document(), media_type="application/json")
