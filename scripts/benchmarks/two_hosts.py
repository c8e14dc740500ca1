"""dwfs and JuiceFS on MinIO and PostgreSQL, with a data or cache directory for each mount, as on separate hosts."""

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from scripts.benchmarks import systems
from scripts.benchmarks.deployments import call
from tests.harness.postgres import postgres_server
from tests.harness.s3_server import BUCKET, s3_server

_DATABASE: Final = "BENCH_DATABASE"


@contextmanager
def servers(directory: Path) -> Iterator[None]:
    """Run the servers, and name them in the environment."""
    with s3_server(directory / "minio") as variables, postgres_server(directory) as postgres:
        os.environ.update(variables | {_DATABASE: postgres.url()})
        yield


def volume_options(name: str) -> tuple[str, ...]:
    """Return the options of a dwfs volume."""
    return "--brick", f"s3://{BUCKET}/{name}", "--metadata", os.environ[_DATABASE]


@contextmanager
def dwfs(work: Path, paths: Sequence[Path], *, first_is_owner: bool = True) -> Iterator[None]:
    """Mount dwfs on its owner and on standbys."""
    with ExitStack() as stack:
        for number, path in enumerate(paths if first_is_owner else reversed(paths)):
            stack.callback(call, "dwd", "stop", "--data", work / f"host{number}", check=False)
            stack.callback(call, "dwfs", "umount", path, check=False)
            call("dwfs", "mount", "--data", work / f"host{number}", *volume_options(work.name), path)
        yield


@contextmanager
def juicefs(work: Path, paths: Sequence[Path]) -> Iterator[None]:
    """Mount JuiceFS with its defaults, without a trash."""
    url = f"{os.environ[_DATABASE].replace('postgresql:', 'postgres:')}?sslmode=disable"
    bucket = ("--storage", "s3", "--bucket", f"{os.environ['AWS_ENDPOINT_URL']}/{BUCKET}", "--trash-days", 0)
    systems.run("juicefs", "format", *bucket, url, "juicefs")
    with ExitStack() as stack:
        for number, path in enumerate(paths):
            client = ("juicefs", "mount", "--no-usage-report", "--cache-dir", work / f"cache{number}", url, path)
            stack.enter_context(systems.process(work / f"juicefs{number}.log", *client))
            stack.enter_context(systems.mounted(path))
        yield
