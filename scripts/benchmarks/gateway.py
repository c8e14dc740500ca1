"""Compare the S3 interface of the gateway with SeaweedFS, using boto3 with its default settings. Run as root.

Rounds alternate between the servers, and each result is the median. The gateway syncs every PUT and stores 4+2;
SeaweedFS keeps one copy and does not sync. Listing and memory are then measured for the gateway alone.
"""

import argparse
import io
import json
import os
import re
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import botocore.session
from botocore.client import BaseClient
from botocore.exceptions import BotoCoreError, ClientError

from dwfs.sdk import Client
from scripts.benchmarks import systems
from scripts.benchmarks.command_line import (
    KIB,
    MIB,
    SCRATCH_HELP,
    comparison_table,
    exit_on_sigterm,
    new_parser,
    positive,
    write_json,
)
from tests.gateway.harness import Gateway, User, add_user
from tests.mount.volume import Volume, wait_until

BUCKET: Final = "bench"
SMALL_OBJECTS: Final = 1000
THREADS: Final = 8
KEY_COUNTS: Final = (10_000, 100_000)


def s3_client(endpoint: str, access_key: str, secret_key: str) -> BaseClient:
    """Return a client for a server on loopback."""
    credentials = {"aws_access_key_id": access_key, "aws_secret_access_key": secret_key}
    return botocore.session.Session().create_client("s3", "us-east-1", endpoint_url=endpoint, **credentials)


@contextmanager
def seaweedfs(work: Path) -> Iterator[BaseClient]:
    """Run SeaweedFS with authentication, and yield its client."""
    (data,) = systems.directories(work, "seaweedfs")
    identity = {"name": "bench", "credentials": [{"accessKey": "dummy", "secretKey": "dummy"}], "actions": ["Admin"]}
    (work / "s3.json").write_text(json.dumps({"identities": [identity]}))
    server = ["server", f"-dir={data}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
    server += ["-volume.max=40", "-master.volumeSizeLimitMB=1024", f"-filer.localSocket={work}/filer.sock"]
    server += ["-s3", f"-s3.config={work}/s3.json", f"-s3.localSocket={work}/s3.sock"]
    client = s3_client("http://127.0.0.1:8333", "dummy", "dummy")

    def is_ready() -> bool:
        try:
            if not client.list_buckets()["Buckets"]:
                client.create_bucket(Bucket=BUCKET)
            client.put_object(Bucket=BUCKET, Key="ready", Body=bytes(MIB))
        except (BotoCoreError, ClientError):
            return False
        return True

    with systems.process(work / "seaweedfs.log", systems.weed_path(), *server):
        wait_until(is_ready, "SeaweedFS is ready", 120)
        yield client


def seconds(action: Callable[[], object]) -> float:
    """Return the duration of an action."""
    began = time.perf_counter()
    action()
    return time.perf_counter() - began


def measure_round(client: BaseClient, number: int, large: bytes, *, only_large: bool) -> dict[str, float]:
    """Return the rates of one round."""

    def put(key: str, body: bytes = large[: 4 * KIB]) -> None:
        client.put_object(Bucket=BUCKET, Key=key, Body=io.BytesIO(body))

    def get(key: str, size: int = 4 * KIB) -> None:
        if sum(map(len, client.get_object(Bucket=BUCKET, Key=key)["Body"].iter_chunks(MIB))) != size:
            raise SystemExit(f"bench gateway: {key} has the wrong size")

    def rate(action: Callable[[str], None], threads: int) -> float:
        keys = [f"small-{number}-{threads}/{index}" for index in range(SMALL_OBJECTS)]
        with ThreadPoolExecutor(threads) as pool:
            return SMALL_OBJECTS / seconds(lambda: list(pool.map(action, keys)))

    rates = {"large PUT, MiB/s": len(large) / MIB / seconds(lambda: put(f"large-{number}", large))}
    os.sync()  # so that the writeback of a server that does not sync is charged to no later row
    rates["large GET, MiB/s"] = len(large) / MIB / seconds(lambda: get(f"large-{number}", len(large)))
    for threads in () if only_large else (1, THREADS):
        rates[f"4 KiB PUT/s, {threads} at once"] = rate(put, threads)
        rates[f"4 KiB GET/s, {threads} at once"] = rate(get, threads)
    return rates


def compare(clients: dict[str, BaseClient], args: argparse.Namespace) -> dict[str, dict[str, float]]:
    """Return the median rates of each server."""
    large = os.urandom(args.mib * MIB)
    rounds = [
        {name: measure_round(client, n, large, only_large=args.only_large) for name, client in clients.items()}
        for n in range(args.rounds)
    ]
    rows = rounds[0]["dwfs"]
    return {name: {row: statistics.median(rates[name][row] for rates in rounds) for row in rows} for name in clients}


def peak_mib_of_transfer(gateway: Gateway, user: User, gib: int) -> float:
    """Upload and download one file, and return the gateway's peak resident memory meanwhile."""
    piece, client = os.urandom(MIB), Client(gateway.url, user.token)
    Path(f"/proc/{gateway.process.pid}/clear_refs").write_text("5")  # resets the peak
    client.write(f"{BUCKET}/huge", (piece for _ in range(gib * KIB)))
    body = s3_client(gateway.s3_url, user.access_key, user.secret_key).get_object(Bucket=BUCKET, Key="huge")["Body"]
    if sum(map(len, body.iter_chunks(MIB))) != gib * KIB * MIB:
        raise SystemExit("bench gateway: the download has the wrong size")
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{gateway.process.pid}/status").read_text())[0]) / KIB


def listing_seconds(client: BaseClient, bucket: str, count: int) -> float:
    """Return the time for the first complete listing of a bucket."""
    began = time.perf_counter()
    if sum(page["KeyCount"] for page in client.get_paginator("list_objects_v2").paginate(Bucket=bucket)) != count:
        raise SystemExit(f"bench gateway: the listing of {bucket} is incomplete")
    return time.perf_counter() - began


def measure(work: Path, args: argparse.Namespace) -> tuple[dict[str, dict[str, float]], dict[str, float]]:
    """Return the rates of both servers, and the metrics of the gateway alone."""
    (root,) = systems.directories(work, "dwfs")
    volume = Volume(root, root / "data")
    key_counts = () if args.only_large else KEY_COUNTS
    with ExitStack() as stack:
        stack.callback(lambda: print(*volume.end(), sep="\n", file=sys.stderr))
        mount = volume.mount()
        for count in key_counts:
            (mount / f"keys-{count}").mkdir()
            for index in range(count):
                (mount / f"keys-{count}" / f"key-{index}").touch()
        gateway = Gateway(volume.data, root / "gateway.log")
        stack.callback(gateway.stop)
        user = add_user(volume.data, "bench", 0)
        client = s3_client(gateway.s3_url, user.access_key, user.secret_key)
        client.create_bucket(Bucket=BUCKET)
        with seaweedfs(work) as peer:
            rates = compare({"dwfs": client, "seaweedfs": peer}, args)
        alone = {f"list {count} keys, s": listing_seconds(client, f"keys-{count}", count) for count in key_counts}
        alone[f"peak RSS for {args.gib} GiB, MiB"] = peak_mib_of_transfer(gateway, user, args.gib)
    return rates, alone


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and report the results."""
    parser = new_parser("gateway", __doc__)
    parser.add_argument("directory", metavar="DIR", type=Path, help=SCRATCH_HELP)
    parser.add_argument("--rounds", metavar="N", type=positive, default=3, help="default: 3")
    parser.add_argument("--mib", metavar="N", type=positive, default=512, help="size of the large object")
    parser.add_argument("--gib", metavar="N", type=positive, default=5, help="size of the transfer that measures RSS")
    parser.add_argument("--only-large", action="store_true", help="omit the small objects and the listings")
    args = parser.parse_args(argv)
    exit_on_sigterm()
    systems.install_seaweedfs()
    systems.isolate_network()
    with tempfile.TemporaryDirectory(prefix="bench-gateway-", dir=args.directory) as directory:
        rates, alone = measure(Path(directory), args)
    print(comparison_table(rates), comparison_table({"dwfs": alone}), sep="\n")
    write_json(args.json, {**rates, "dwfs alone": alone})
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
