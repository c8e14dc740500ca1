"""The fsspec driver: fsspec's own test suite, its guarantees beyond that, and pandas and Dask."""

import errno
import gc
import os
import stat
from contextlib import ExitStack, suppress

import fsspec
import pytest
from fsspec.tests import abstract

from dwfs.sdk import PreconditionFailed
from tests.harness.ports import free_port
from tests.mount.volume import run_admin_command


@pytest.fixture
def options(site):
    return {"endpoint": site.gateway.url, "token": site.alice.token}


@pytest.fixture
def fs(options):
    return fsspec.filesystem("dwfs", **options)


@pytest.mark.long
class TestAbstract(
    abstract.AbstractFixtures,
    abstract.AbstractCopyTests,
    abstract.AbstractGetTests,
    abstract.AbstractPutTests,
    abstract.AbstractOpenTests,
    abstract.AbstractPipeTests,
):
    @pytest.fixture
    def fs(self, options):
        return fsspec.filesystem("dwfs", **options)

    @pytest.fixture
    def fs_path(self, home_dir):
        return f"/{home_dir.name}"


def test_a_large_file_is_written_appended_to_and_read_in_ranges(fs, home_dir):
    data, path = os.urandom(40 << 20), f"dwfs://{home_dir.name}/d/f"
    with fs.open(path, "wb") as file:
        for start in range(0, len(data), 1 << 20):
            file.write(data[start : start + (1 << 20)])
        assert not fs.exists(path)
    with fs.open(path, "ab") as file:
        file.write(b"tail")
    assert (home_dir / "d/f").read_bytes() == data + b"tail"
    with fs.open(path) as file:
        file.seek(30 << 20)
        assert file.read(100) == data[30 << 20 :][:100]
    assert (fs.cat_file(path, -4), fs.cat_file(path, -6, -4)) == (b"tail", data[-2:])


def test_a_failed_writer_or_transaction_keeps_the_old_file(fs, home_dir):
    def write_and_fail():
        with fs.open(path, "wb") as file:
            file.write(bytes(6 << 20))
            raise RuntimeError

    def write_text_and_fail():
        with fs.open(path, "w", encoding="utf-8") as file:
            file.write("new")
            raise RuntimeError

    def commit_and_fail():
        with fs.transaction:
            fs.pipe_file(path, b"new")
            raise RuntimeError

    fs.pipe_file(path := f"{home_dir.name}/f", b"old")
    for call in (write_and_fail, write_text_and_fail, commit_and_fail):
        with pytest.raises(RuntimeError):
            call()
        assert (home_dir / "f").read_bytes() == b"old"
    with fs.transaction:
        fs.pipe_file(path, b"new")
        assert fs.cat_file(path) == b"old"
    assert fs.cat_file(path) == b"new"


@pytest.mark.long
@pytest.mark.parametrize("compression", [None, "gzip"])
@pytest.mark.parametrize(("mode", "data"), [("wb", b"new"), ("wt", "new")])
def test_a_failure_behind_wrappers_keeps_the_old_file(fs, options, home_dir, compression, mode, data):
    fs.pipe_file(url := f"dwfs://{home_dir.name}/f", b"old")
    for opener, extra in ((fs.open, {}), (fsspec.open, options)):
        with suppress(KeyError), opener(url, mode, compression=compression, **extra) as file:
            file.write(data)
            raise KeyError
        del file
        assert fs.cat_file(url) == b"old"


@pytest.mark.long
def test_a_failure_inside_pandas_keeps_the_old_file(fs, options, home_dir):
    for name in ("f.csv", "f.csv.gz"):
        fs.pipe_file(url := f"dwfs://{home_dir.name}/{name}", b"old")
        with pytest.raises(UnicodeEncodeError):
            _sales().assign(shop="caf\xe9").to_csv(url, encoding="ascii", storage_options=options)
        assert fs.cat_file(url) == b"old"
    with pytest.raises(ValueError, match="version"):
        _sales().to_parquet(url, version="0", storage_options=options)
    gc.collect()
    assert fs.cat_file(url) == b"old"


def test_a_file_can_be_written_while_an_exception_is_handled(fs, home_dir):
    def report():
        with fs.open(f"{home_dir.name}/report", "w") as text:
            text.write("failed")

    file = fs.open(f"{home_dir.name}/f", "wb")
    try:
        with ExitStack() as stack:
            stack.callback(report)
            int("no number")
    except ValueError:
        file.write(b"default")
        file.close()
    assert [(home_dir / name).read_bytes() for name in ("f", "report")] == [b"default", b"failed"]


def test_a_reader_never_mixes_two_versions(fs, home_dir):
    (home_dir / "f").write_bytes(b"a" * 100)
    with fs.open(f"{home_dir.name}/f", cache_type="none") as file:
        assert file.read(1) == b"a"
        (home_dir / "f").write_bytes(b"b" * 100)
        with pytest.raises(PreconditionFailed):
            file.read(1)


def test_moves_rename_and_removal_does_not_follow_links(fs, home_dir):
    top = f"/{home_dir.name}"
    fs.pipe({f"{top}/kept/f": b"kept", f"{top}/a/g": b"g"})
    (home_dir / "a/link").symlink_to("../kept")
    inode = (home_dir / "a/g").stat().st_ino
    fs.mv(f"{top}/a", f"{top}/b", recursive=True)
    assert (home_dir / "b/g").stat().st_ino == inode
    assert fs.find(f"{top}/b") == [f"{top}/b/g", f"{top}/b/link/f"]
    fs.rm(f"{top}/b", recursive=True)
    assert fs.find(top) == [f"{top}/kept/f"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("source", "target"),
    [("d/*", "d/"), ("d/*", "d/sub/"), ("d/", "d"), ("d/", "d/sub"), ("d/", "alias"), (["d/f"], ["d/f"])],
)
def test_a_move_onto_its_own_source_loses_nothing(fs, home_dir, source, target):
    def full(path):
        return f"/{home_dir.name}/{path}" if isinstance(path, str) else list(map(full, path))

    fs.pipe({full("d/f"): b"f", full("d/sub/g"): b"g"})
    (home_dir / "alias").symlink_to("d")
    with suppress(OSError):
        fs.mv(full(source), full(target), recursive=True)
    assert sorted(path.read_bytes() for path in (home_dir / "d").rglob("*") if path.is_file()) == [b"f", b"g"]


def test_a_directory_is_not_merged_into_its_parent(fs, home_dir):
    fs.pipe({f"/{home_dir.name}/d/f": b"outer", f"/{home_dir.name}/d/d/f": b"inner"})
    with pytest.raises(OSError, match="not empty"):
        fs.mv(f"/{home_dir.name}/d/*", f"/{home_dir.name}", recursive=True)
    assert sorted(fs.cat(fs.find(home_dir.name)).values()) == [b"inner", b"outer"]


@pytest.mark.long
def test_several_paths_are_moved_with_lists_and_globs(fs, home_dir):
    top = f"/{home_dir.name}"
    fs.pipe({f"{top}/{name}": name.encode() for name in ("a/f[1]", "a/s/g", "b/s/h", "c/g")})
    fs.mv([f"{top}/a/s"], [f"{top}/a/t"], recursive=True)
    with pytest.raises(ValueError, match="same target"):
        fs.mv([f"{top}/a/t/g", f"{top}/c/g"], f"{top}/b")
    fs.mv(f"{top}/a/*", f"{top}/b")
    fs.mv(f"{top}/a/", f"{top}/b", recursive=True)
    fs.mv(f"{top}/c/*", f"{top}/b/s")
    assert fs.find(top) == [f"{top}/b/{name}" for name in ("f[1]", "s/g", "s/h", "t/g")]
    assert not fs.exists(f"{top}/a")


def test_a_move_into_a_quota_keeps_files_private(fs, site, home_dir):
    top = f"/{home_dir.name}"
    fs.mkdir(f"{top}/q")
    run_admin_command(site.volume.data, "quota set", f"{top}/q", "--bytes", "1M")
    fs.client.mkdir(f"{top}/d", mode=0o700)
    fs.client.write(f"{top}/d/f", b"secret", mode=0o600)
    fs.mv(f"{top}/d", f"{top}/q", recursive=True)
    assert [stat.S_IMODE((home_dir / name).stat().st_mode) for name in ("q/d", "q/d/f")] == [0o700, 0o600]
    assert fs.find(top) == [f"{top}/q/d/f"]
    (home_dir / "link").symlink_to("q/d")
    with pytest.raises(OSError, match="cross-device") as caught:
        fs.mv(f"{top}/link", f"{top}/q/link", recursive=True)
    assert caught.value.errno == errno.EXDEV
    assert (home_dir / "link/f").read_bytes() == b"secret"


def test_a_download_of_one_version_fails_if_a_mount_overwrites_the_file(fs, home_dir):
    path, size = f"/{home_dir.name}/f", 48 << 20
    pieces = fs.client.stream(path, if_match=fs.client.write(path, bytes(size)))
    next(pieces)
    with (home_dir / "f").open("r+b") as file:
        file.seek(size - 3)
        file.write(b"new")
    with pytest.raises(ConnectionError):
        list(pieces)


def test_a_failed_request_is_not_an_empty_directory(fs, site, home_dir):
    (home_dir / "private").mkdir(0o700)
    with pytest.raises(PermissionError):
        fs.find(home_dir.name)
    revoked = fsspec.filesystem("dwfs", endpoint=site.gateway.url, token="revoked")
    for call in (revoked.exists, revoked.isdir, revoked.isfile, revoked.find, revoked.glob):
        with pytest.raises(PermissionError):
            call(home_dir.name)
    with pytest.raises(ConnectionError):
        fsspec.filesystem("dwfs", endpoint=f"http://127.0.0.1:{free_port()}", token="token").find(home_dir.name)


def _sales():
    import pandas as pd  # noqa: PLC0415  slow to import

    return pd.DataFrame({"id": range(3000), "year": [2024, 2025, 2026] * 1000, "amount": [0.5, 1.5] * 1500})


def test_pandas_writes_and_reads_partitioned_parquet(options, home_dir):
    import pandas as pd  # noqa: PLC0415

    url = f"dwfs://{home_dir.name}/sales"
    _sales().to_parquet(url, partition_cols=["year"], storage_options=options)
    assert sorted(path.name for path in (home_dir / "sales").iterdir()) == ["year=2024", "year=2025", "year=2026"]
    for read in (pd.read_parquet(url, storage_options=options), pd.read_parquet(home_dir / "sales")):
        ordered = read.astype({"year": int}).sort_values("id", ignore_index=True)
        pd.testing.assert_frame_equal(ordered, _sales(), check_like=True)


@pytest.mark.long
def test_a_dask_cluster_writes_and_reads_partitioned_parquet(options, home_dir):
    import dask.dataframe as dd  # noqa: PLC0415
    from distributed import Client, LocalCluster  # noqa: PLC0415

    url = f"dwfs://{home_dir.name}/sales"
    cluster = LocalCluster(n_workers=2, threads_per_worker=1, host="127.0.0.1", dashboard_address=None)
    with cluster, Client(cluster):
        dd.from_pandas(_sales(), npartitions=4).to_parquet(url, partition_on=["year"], storage_options=options)
        read = dd.read_parquet(url, storage_options=options)
        totals = read.groupby("year", observed=True).amount.sum().compute()
    assert len(list((home_dir / "sales").glob("year=*/*.parquet"))) == 12
    assert totals.to_dict() == _sales().groupby("year").amount.sum().to_dict()
