"""A real S3 server on loopback. `scripts/setup --tests` installs it."""

import os
import shutil
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import botocore.session
import pytest

from tests.harness.ports import free_port
from tests.mount.volume import wait_until

BUCKET = "backups"
SECRET = "dummy-secret-key"


def _is_ready(endpoint: str) -> bool:
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            f"{endpoint}/minio/health/cluster", timeout=5
        ):
            return True
    except OSError:
        return False


@contextmanager
def s3_server(folder: Path) -> Iterator[dict[str, str]]:
    """Run a server with one bucket, and yield the environment variables that its clients need."""
    program = shutil.which("minio", path=f"{sys.prefix}/servers/bin{os.pathsep}{os.environ['PATH']}")
    if program is None:
        pytest.skip("minio is not installed; run scripts/setup --tests with micromamba in PATH")
    address = f"127.0.0.1:{free_port()}"
    variables = {
        "AWS_ENDPOINT_URL": f"http://{address}",
        "AWS_ACCESS_KEY_ID": "dummy-user",
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "no_proxy": "127.0.0.1",
    }
    settings = {"MINIO_ROOT_USER": "dummy-user", "MINIO_ROOT_PASSWORD": SECRET, "HOME": str(folder)}
    settings |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "MINIO_CI_CD": "1", "PATH": os.environ["PATH"]}
    with subprocess.Popen([program, "server", "--quiet", "--address", address, folder / "s3"], env=settings) as server:
        try:
            wait_until(lambda: _is_ready(variables["AWS_ENDPOINT_URL"]), "the S3 server is ready")
            with pytest.MonkeyPatch.context() as patch:
                for name, value in variables.items():
                    patch.setenv(name, value)
                with closing(botocore.session.Session().create_client("s3")) as client:
                    client.create_bucket(Bucket=BUCKET)
            yield variables
        finally:
            server.kill()
