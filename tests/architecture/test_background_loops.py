"""Background loops run under dwd.system.runtime.background, and geo-replication discards no error."""

import ast
from pathlib import Path

ROOT = Path(__file__).parents[2]
# The runner itself, the loops that accept connections, and a writer and monitors that end with their connection.
OWN_LOOPS = {
    "dwd/system/runtime/background.py",
    "dwd/system/net/accept_loop.py",
    "dwd/system/net/peer_connections.py",
    "dwd/servers/peer/server.py",
    "dwd/container/enrollment.py",
    "dwfs/fuse/diagnostics_server.py",
    "dwfs/gateway/http/listening.py",
    "dwfs/gateway/http/server.py",
    "dwfs/client/send_queue.py",
    "dwd/servers/peer/remote_mounts.py",
}


def is_endless(node):
    return (
        isinstance(node, ast.While)
        and isinstance(node.test, ast.Constant)
        and any(isinstance(inner, ast.Await) for inner in ast.walk(node))
        and not any(isinstance(inner, ast.Return | ast.Break | ast.Yield) for inner in ast.walk(node))
    )


def test_only_the_runner_has_endless_loops():
    sources = {str(path.relative_to(ROOT)): path.read_text() for path in ROOT.glob("dw*/**/*.py")}
    found = {
        name
        for name, text in sources.items()
        if "while True" in text and "/cli/" not in name and any(map(is_endless, ast.walk(ast.parse(text))))
    }
    assert found == OWN_LOOPS


def test_geo_replication_does_not_suppress_arbitrary_errors():
    assert [path.name for path in (ROOT / "dwd/geo").rglob("*.py") if "suppress(DwError" in path.read_text()] == []
