"""Unmodified S3 programs and schemathesis against a gateway."""

import json
import random
import sys

import pytest

from tests.gateway.harness import add_user, program
from tests.harness.sizes import LONG
from tests.mount.volume import ROOT, run

pytestmark = [pytest.mark.mount, pytest.mark.slow]
MIB = 1 << 20


def contents(root):
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


@pytest.fixture
def source(tmp_path):
    root = tmp_path / "source"
    (root / "sub dir/deep").mkdir(parents=True)
    sizes = {"empty": 0, "a+b=c&d.txt": 10, "sub dir/größe": 70_000, "sub dir/deep/large": 17 * MIB}
    for name, size in sizes.items():
        (root / name).write_bytes(random.Random(size).randbytes(size))
    return root


@pytest.fixture
def env(site, tmp_path):
    return site.gateway.aws_environment(site.alice, tmp_path)


@pytest.mark.long
def test_aws_cli_syncs_and_moves_a_tree(home_dir, source, env, tmp_path):
    aws, url = program("aws"), f"s3://{home_dir.name}"
    run(aws, "s3", "sync", source, f"{url}/one", env=env)
    assert contents(home_dir / "one") == contents(source)
    run(aws, "s3", "mv", "--recursive", f"{url}/one", f"{url}/two", env=env)
    run(aws, "s3", "sync", f"{url}/two", tmp_path / "back", env=env)
    assert contents(tmp_path / "back") == contents(source)
    assert [path.name for path in home_dir.iterdir()] == ["two"]


def test_rclone_syncs_checks_and_purges_a_tree(site, home_dir, source, env):
    settings = {"TYPE": "s3", "PROVIDER": "Other", "ENV_AUTH": "true", "ENDPOINT": site.gateway.s3_url}
    env |= {f"RCLONE_CONFIG_DW_{name}": value for name, value in settings.items()}
    rclone, remote = program("rclone"), f"dw:{home_dir.name}/copy"
    run(rclone, "sync", "--s3-upload-cutoff=6M", "--retries=1", source, remote, env=env)
    assert contents(home_dir / "copy") == contents(source)
    checked = run(rclone, "check", source, remote, env=env).stderr
    assert ("0 differences" in checked, "could not be checked" in checked) == (True, False), checked
    run(rclone, "purge", remote, env=env)
    assert not list(home_dir.iterdir())


@pytest.mark.long
def test_restic_backs_up_and_restores_a_tree(site, home_dir, source, env, tmp_path):
    env |= {"RESTIC_REPOSITORY": f"s3:{site.gateway.s3_url}/{home_dir.name}/repository", "RESTIC_PASSWORD": "dummy"}
    restic = program("restic")
    run(restic, "init", env=env)
    run(restic, "backup", ".", env=env, cwd=source)
    run(restic, "restore", "--no-cache", "latest", "--target", tmp_path / "back", env=env)
    assert contents(tmp_path / "back") == contents(source)


@pytest.mark.long
def test_pyarrow_writes_and_reads_a_partitioned_dataset(site, home_dir, env):
    script = f"""
import pyarrow as pa, pyarrow.dataset as ds, pyarrow.fs as fs
s3 = fs.S3FileSystem(endpoint_override={site.gateway.s3_url!r}, region="us-east-1")
table = pa.table({{"part": [n % 3 for n in range(3000)], "value": list(range(3000))}})
layout = dict(format="parquet", filesystem=s3, partitioning=ds.partitioning(table.select([0]).schema, flavor="hive"))
for _ in range(2):
    ds.write_dataset(table, "{home_dir.name}/table", existing_data_behavior="delete_matching", **layout)
assert ds.dataset("{home_dir.name}/table", **layout).to_table(["part", "value"]).sort_by("value") == table
s3.create_dir("{home_dir.name}/gone/empty")
assert s3.get_file_info("{home_dir.name}/gone/empty").type == fs.FileType.Directory
s3.delete_dir("{home_dir.name}/gone")
"""
    run(sys.executable, "-c", script, env=env)
    assert sorted(contents(home_dir)) == [f"table/part={part}/part-0.parquet" for part in range(3)]
    assert not (home_dir / "gone").exists()


@pytest.mark.long
def test_schemathesis_finds_no_server_error(site, tmp_path):
    # An operator reaches every read-only command. Commands that change the cluster would wreck the shared volume.
    user = add_user(site.volume.data, "fuzzer", 0, "--role", "operator")
    checks = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
    options = ["--phases", "coverage,fuzzing", "--max-examples", "20"] if LONG else ["--phases", "fuzzing", "-n", "3"]
    done = run(
        *(ROOT / ".venv/bin/schemathesis", "run", f"{site.gateway.url}/openapi.json", "--checks", checks, *options),
        *("--seed", "1", "-H", f"Authorization: Bearer {user.token}", "--generation-database", "none"),
        cwd=tmp_path,
        timeout=3000 if LONG else 800,
    )
    paths = json.loads(site.gateway.request(None, "GET", "/openapi.json").body)["paths"]
    assert f"Tested: {sum(len(methods.keys() - {'parameters'}) for methods in paths.values())}" in done.stdout
