"""`require_fips`. No FIPS provider is available to the tests, so stand-ins take the place of libraries in FIPS mode."""

import json
import os
import subprocess
import sys

import pytest

from dwd.cli.main import main as dwd_main
from dwd.daemon.config import ServeOptions
from dwd.daemon.fips_check import check_fips
from dwd.model.errors import BadConfig
from dwd.storage.metastore.database_file import DatabaseLink, write_link
from dwd.system.host import fips
from dwd.system.host.key_source import KeySource, remember
from dwfs.cli.main import main as dwfs_main
from dwfs.client.autostart import EmbeddedDaemon
from dwfs.config import VolumeOptions, parse_options

ALWAYS = {fips.PYTHON, fips.CRYPTOGRAPHY, fips.DATA_PATH, fips.AWS_CRT}
ALL = {*ALWAYS, fips.SQLCIPHER, fips.LIBPQ}


def named(message):
    return {library for library in ALL if library in message}


def refusal(main, capsys, *arguments):
    assert main([*map(str, arguments), "--json"]) == 3
    error = json.loads(capsys.readouterr().out)["error"]
    assert error["code"] == "bad-config"
    return error["message"]


@pytest.mark.parametrize(
    "command",
    [
        "config check",
        "init --name a --listen 127.0.0.1:1",
        "join --name a --listen 127.0.0.1:1 --token invalid",
        "recover --yes",
        "backup restore absent",
    ],
)
def test_the_configuration_key_refuses_before_anything_is_created(command, tmp_path, capsys):
    (tmp_path / "dwd.toml").write_text("require_fips = true\n")
    assert named(refusal(dwd_main, capsys, *command.split(), "--data", tmp_path)) == ALWAYS
    assert [path.name for path in tmp_path.iterdir()] == ["dwd.toml"]


@pytest.mark.long
@pytest.mark.slow
def test_a_background_daemon_checks_before_it_reads_its_key_or_contacts_its_database(tmp_path, capsys):
    arguments = ("--key-file", tmp_path / "absent", "--metadata", f"postgresql:///dwfs?host={tmp_path}")
    message = refusal(
        dwd_main, capsys, "serve", "--background", "--require-fips", "--data", tmp_path / "data", *arguments
    )
    assert named(message) == ALL
    assert f"{fips.LIBPQ} is not in FIPS mode" in message
    assert f"{fips.SQLCIPHER} is not in FIPS mode" in message


@pytest.mark.long
def test_a_mount_checks_itself_and_passes_the_option_to_its_daemon(tmp_path, capsys):
    message = refusal(dwfs_main, capsys, "mount", tmp_path / "mnt", "--data", tmp_path / "data", "-o", "require_fips")
    assert (named(message), list(tmp_path.iterdir())) == ({fips.PYTHON, fips.CRYPTOGRAPHY, fips.DATA_PATH}, [])
    daemon = EmbeddedDaemon(VolumeOptions(tmp_path), parse_options(["require_fips"], is_root=False))
    assert "--require-fips" in daemon._arguments()


def test_a_mount_or_gateway_refuses_if_only_the_data_path_is_not_in_fips_mode(monkeypatch):
    for library in ALL - {fips.DATA_PATH}:
        monkeypatch.setitem(fips._PROBES, library, lambda: True)
    with pytest.raises(BadConfig, match=f"{fips.DATA_PATH} is not in FIPS mode"):
        fips.require_fips()


def test_only_the_libraries_that_a_node_uses_must_be_in_fips_mode(tmp_path, monkeypatch):
    for library in ALWAYS:
        monkeypatch.setitem(fips._PROBES, library, lambda: True)
    options = ServeOptions(tmp_path, require_fips=True)
    check_fips(options)
    remember(tmp_path, KeySource(str(tmp_path / "key"), ""))
    write_link(tmp_path, DatabaseLink("postgresql:///dwfs", b""))
    with pytest.raises(BadConfig) as raised:
        check_fips(options)
    assert named(str(raised.value)) == {fips.SQLCIPHER, fips.LIBPQ}


def test_asking_openssl_for_fips_algorithms_without_a_provider_is_not_fips_mode(tmp_path):
    (config := tmp_path / "openssl.cnf").write_text(
        "openssl_conf = init\n[init]\nalg_section = algorithms\n[algorithms]\ndefault_properties = fips=yes\n"
    )
    code = f"""import _hashlib
from dwd.security.compliance.io.libraries import libraries
from dwd.system.host import fips
print(_hashlib.get_fips_mode(), [row.library for row in libraries() if row.fips_provider == "loaded"])
fips.require_fips({ALL})"""
    environment = os.environ | {"OPENSSL_CONF": str(config)}
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False)
    assert (done.stdout, named(done.stderr.splitlines()[-1])) == ("1 []\n", ALL)


@pytest.mark.parametrize(
    "source",
    [
        "int FIPS_mode(void) { return 1; }",
        """int EVP_default_properties_is_fips_enabled(void *context) { return 1; }
        void *EVP_MD_fetch(void *context, char *name, char *properties) { return name; }
        void EVP_MD_free(void *digest) {}""",
    ],
)
def test_a_module_that_is_linked_to_a_libcrypto_in_fips_mode_passes(source, tmp_path):
    (tmp_path / "crypto.c").write_text(source)
    for arguments in (
        ("crypto.c", "-o", "crypto.so"),
        ("-Wl,--no-as-needed", tmp_path / "crypto.so", "-o", "module.so"),
    ):
        subprocess.run(["cc", "-shared", "-fPIC", *arguments], cwd=tmp_path, check=True)
    assert fips._is_linked_to_fips(str(tmp_path / "module.so"))
