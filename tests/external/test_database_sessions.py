"""The log's sessions on a real server whose defaults are unusual, and the TLS that compliance profiles require."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime

import pytest

from dwd.model.errors import DatabaseUnavailable
from dwd.model.ids import VolumeId
from dwd.storage.metastore.log_database import LogDatabase, VolumeRow
from tests.gateway.harness import self_signed
from tests.harness.postgres import postgres_server, query
from tests.mount.volume import wait_until
from tests.security.compliance.profiles import new_key, refusal, unmet

VOLUME = VolumeId(bytes(range(16)))
ROW = VolumeRow("s3://bucket/café", b"brick", b"first", "the daemon for /srv/データ", datetime.now(UTC), 0.0)
RECORDS = [(1, b"\0\\\xff"), (2, b"second")]


@pytest.fixture(scope="module")
def postgres():
    with postgres_server() as server:
        yield server


@pytest.fixture(scope="module")
def shared_database(postgres):
    return postgres.new_database()


@pytest.fixture
def database(postgres, shared_database):
    """A database without tables, whose defaults the test may change."""
    yield shared_database
    query(postgres.url(), f"ALTER DATABASE {shared_database.rpartition('/')[2]} RESET ALL")
    query(shared_database, "DROP SCHEMA IF EXISTS public, other CASCADE; CREATE SCHEMA public")


def set_default(postgres, url, setting):
    query(postgres.url(), f"ALTER DATABASE {url.rpartition('/')[2]} SET {setting}")


def configure(postgres, name, value):
    query(postgres.url(), f"ALTER SYSTEM SET {name} = '{value}'")
    query(postgres.url(), "SELECT pg_reload_conf()")
    wait_until(lambda: query(postgres.url(), f"SHOW {name}") == [(value,)], "the setting applies")


def register(url):
    with closing(LogDatabase(url)) as log:
        log.check_can_register()
        assert log.register(VOLUME, ROW, b"", RECORDS)


def assert_takeover_works(url):
    with closing(LogDatabase(url)) as log:
        seen = log.find(VOLUME)
        assert (seen.bucket, seen.token) == (ROW.bucket, ROW.token)
        assert seen.owner.startswith("the daemon for /srv/")
        assert log.acquire(VOLUME, seen, b"second", ROW.owner) == 2
        assert list(log.records(VOLUME, 2)) == RECORDS


@pytest.mark.parametrize("encoding", ["SQL_ASCII", "LATIN1"])
def test_a_takeover_works_in_any_database_encoding(postgres, encoding):
    query(postgres.url(), f"CREATE DATABASE {encoding} ENCODING '{encoding}' TEMPLATE template0")
    register(url := postgres.url(encoding.lower()))
    assert_takeover_works(url)


@pytest.mark.parametrize("setting", ["DateStyle = 'SQL, DMY'", "DateStyle = German", "client_encoding = SQL_ASCII"])
def test_a_takeover_works_with_any_default_output_format(postgres, database, setting):
    set_default(postgres, database, setting)
    register(database)
    assert_takeover_works(database)


def test_a_session_overrides_the_defaults_that_would_change_its_results(postgres, database):
    settings = {
        "statement_timeout": ("5s", "0"),
        "idle_session_timeout": ("5s", "0"),
        "lock_timeout": ("1ms", "2s"),
        "default_transaction_isolation": ("serializable", "read committed"),
        "synchronous_commit": ("local", "on"),
        "extra_float_digits": ("-15", "3"),
        "TimeZone": ("Asia/Kathmandu", "UTC"),
        "bytea_output": ("escape", "hex"),
    }
    for name, (default, _) in settings.items():
        set_default(postgres, database, f"{name} = '{default}'")
    with closing(LogDatabase(database)) as log, log._session() as connection:
        shown = {name: connection.execute(f"SHOW {name}").fetchone()[0] for name in settings}
    assert shown == {name: wanted for name, (_, wanted) in settings.items()}


def test_the_log_is_found_after_the_default_search_path_changes(postgres, database):
    register(database)
    query(database, "CREATE SCHEMA other")
    query(database, "CREATE FUNCTION other.clock_timestamp() RETURNS timestamptz RETURN NULL::timestamptz")
    set_default(postgres, database, "search_path = other, pg_catalog")
    assert_takeover_works(database)
    register(separate := f"{database}?options=-csearch_path%3Dother,pg_catalog")
    assert_takeover_works(separate)


def test_a_canceled_wait_for_the_synchronous_replica_is_not_a_commit(postgres, database):
    set_default(postgres, database, "client_min_messages = error")
    register(database)
    cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"

    def renew_until_one_waits():
        while log.renew(VOLUME, ROW.token) and not canceled:  # the checkpointer applies the setting a little later
            pass

    with closing(LogDatabase(database)) as log, ThreadPoolExecutor(1) as pool:
        canceled = []
        configure(postgres, "synchronous_standby_names", "absent")
        try:
            renewal = pool.submit(renew_until_one_waits)
            wait_until(lambda: query(postgres.url(), cancel), "a commit waits")
        finally:
            canceled.append(True)
            configure(postgres, "synchronous_standby_names", "")
        with pytest.raises(DatabaseUnavailable, match="canceling wait for synchronous replication"):
            renewal.result()


@pytest.fixture(scope="module")
def certificate(postgres):
    """The file with the certificate of the server, which then accepts TLS."""
    files = self_signed(postgres.directory)
    for name, file in zip(("ssl_cert_file", "ssl_key_file"), files, strict=True):
        shutil.chown(file, postgres.directory.stat().st_uid)
        configure(postgres, name, str(file))
    configure(postgres, "ssl", "on")
    return files[0]


def test_the_error_for_system_certificates_names_the_remedy(database, certificate):
    log = LogDatabase(f"{database}?sslrootcert=system")
    with pytest.raises(DatabaseUnavailable, match="set sslrootcert to a file"):
        log.find(VOLUME)


@pytest.mark.long
@pytest.mark.mount
def test_a_profile_refuses_remote_storage_without_verified_tls(
    mock_server, database, certificate, volumes, monkeypatch
):
    # 127.1 reaches the same servers, but is not recognized as a loopback address.
    remote_database = database.replace("127.0.0.1", "127.1")
    verified = f"{database}?hostaddr=127.1&sslmode=verify-full&sslrootcert={certificate}"
    local, remote = mock_server.endpoint, mock_server.endpoint.replace("127.0.0.1", "127.1")
    volume, config = volumes(), volumes().root / "aws"
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(config))
    monkeypatch.setenv("no_proxy", "127.0.0.1,127.1")

    def use(endpoint):
        config.write_text(f"[default]\nendpoint_url = {endpoint}\n")

    def serve(url, *options):
        return volume.request("serve", "--background", "--metadata", url, *options, check=False)

    use(remote)
    serve(remote_database, "--brick", "s3://bucket/volume", "--key-file", new_key(volume.root))
    volume.daemon()
    rows = unmet(volume, "soc2")
    assert [row["requirement"] for row in rows] == ["transport", "transport"]
    assert "sslmode=prefer" in rows[0]["problem"]
    assert "127.1 does not use TLS" in rows[1]["problem"]
    volume.stop_daemon()

    use(local)
    serve(verified)
    volume.daemon()
    assert volume.request("compliance enable", "soc2", "--yes")["enabled"]
    use(remote)
    assert "requires verified TLS" in refusal(volume, "backup create", "s3://bucket/target")
    assert volume.request("compliance status", check=False)["unmet"] == rows[1:]
    use(local)
    volume.stop_daemon()

    volume.announce("requires verified TLS")
    error = serve(remote_database)["error"]
    assert (error["code"], "sslmode=verify-full" in error["message"]) == ("not-permitted", True)
