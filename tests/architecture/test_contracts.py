"""The import contracts are complete, detect violations, and hold along with the other static checks."""

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Final

import pytest

from tests.harness.sizes import sampled

ROOT: Final = Path(__file__).parents[2]
CONTRACTS: Final = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]

WIRING: Final = {"__main__", "services", "container", "cli", "daemon", "servers"}
DRIVERS: Final = {"system.host", "storage.metastore", "system.net", "system.pki"}
SHARED_WITH_DWFS: Final = {"system.host", "system.native", "system.runtime", "wire", "statemachine", "codec", "model"}

# For each contract, pairs of a module and an import that violates the contract if added to that module.
VIOLATIONS: Final = {
    "Layers of dwd": [("dwd.model.errors", "dwd.codec"), ("dwd.cli.main", "dwd.services"), ("dwd.unlisted", "sys")],
    "Layers within the groups of dwd": [("dwd.system.host.procfs", "dwd.system.net.relay")],
    "Layers of the state machine": [("dwd.statemachine.namespace.tree", "dwd.statemachine.geo.votes")],
    "Layers of dwfs": [("dwfs.client.calls", "dwfs.engine"), ("dwfs.unlisted", "sys")],
    "Pure modules use no I/O, clock or randomness": [
        ("dwd.raft.node", "random"),
        ("dwd.geo.core.lag", "trio"),
        ("dwfs.cache.names", "time"),
        ("dwfs.diagnostics.root_cause", "dwd.system.host.procfs"),
    ],
    "Services and servers reach drivers only through ports": [
        ("dwd.storage.bricks.bricks", "dwd.storage.bricks.io.directory"),
        ("dwd.storage.files.reader", "dwd.storage.metastore.wal_file"),
        ("dwd.servers.mount.rpc", "dwd.system.net.tls_stream"),
    ],
    "Cores and drivers do not import services": [
        ("dwd.geo.core.lag", "dwd.geo.regions"),
        ("dwd.storage.bricks.io.directory", "dwd.storage.bricks.roster"),
        ("dwd.storage.metastore.loader", "dwd.storage.consensus.consensus"),
    ],
    "dwd does not import the mount": [("dwd.daemon.app", "pyfuse3")],
    "dwfs imports only the shared packages of dwd": [("dwfs.app", "dwd.raft"), ("dwfs.app", "dwd.wire.peer_messages")],
    "The Python client needs only urllib3 and fsspec": [("dwfs.sdk.client", "dwd.model.errors")],
    "Only the CSI driver needs its extra": [("dwfs.app", "grpc")],
    "The CSI driver serves no files itself": [("dwfs.csi.node", "pyfuse3")],
    "No cycles": [("dwd.model.ids", "dwd.model.unlisted")],
}


def dwd_modules(*groups: str) -> set[str]:
    """Return the names of the modules and packages directly in dwd, with `groups` replaced by their packages."""
    paths = (ROOT / "dwd").iterdir()
    names = {path.stem for path in paths if path.suffix == ".py" or (path / "__init__.py").exists()}
    return names - {"__init__", *groups} | {name for group in groups for name in packages_in(group)}


def packages_in(group: str) -> set[str]:
    """Return the names of the packages in a package of dwd, other than its core and its drivers."""
    names = {path.parent.name for path in (ROOT / "dwd" / group).glob("*/__init__.py")}
    return {f"{group}.{name}" for name in names - {"core", "io"}}


def setting(name: str, key: str) -> list[str]:
    """Return a setting of the contract whose name starts with `name`."""
    (contract,) = [candidate for candidate in CONTRACTS if candidate["name"].startswith(name)]
    return contract[key]


def pure_modules() -> set[str]:
    """Return the layers of dwd from `ports` down."""
    layers = setting("Layers of dwd", "layers")
    return {name for layer in layers[layers.index("ports") :] for name in layer.split(" | ")}


def test_every_layer_from_ports_down_is_pure() -> None:
    """A new lower layer must be added to the purity contract."""
    assert {f"dwd.{name}" for name in pure_modules()} <= set(setting("Pure modules", "source_modules"))


def test_every_other_package_is_a_service() -> None:
    """A new package counts as a service unless it is pure, a driver or wiring."""
    packages = dwd_modules("security", "operations", "storage", "system") | packages_in("monitoring")
    services = packages - pure_modules() - DRIVERS - WIRING - {"system.runtime", "system.native"}  # drivers use them
    assert set(setting("Cores and drivers", "forbidden_modules")) == {f"dwd.{name}.*" for name in services}
    drivers = {"dwd.**.io", *(f"dwd.{name}" for name in DRIVERS)}
    assert set(setting("Services and servers", "protected_modules")) == drivers
    assert set(setting("Cores and drivers", "source_modules")) == {"dwd.**.core", *drivers}


def test_dwfs_may_import_only_shared_packages() -> None:
    """A new package of dwd is forbidden to dwfs unless it is declared shared."""
    private = {f"dwd.{name}" for name in dwd_modules("system") - SHARED_WITH_DWFS}
    assert set(setting("dwfs imports only", "forbidden_modules")) == private


def test_every_contract_has_a_violation() -> None:
    """No contract goes untested."""
    assert set(VIOLATIONS) == {contract["name"] for contract in CONTRACTS}


@pytest.mark.slow
@pytest.mark.parametrize("contract", sampled(VIOLATIONS, len(VIOLATIONS)))
def test_violations_are_reported(contract: str, tmp_path: Path) -> None:
    """A contract reports each of its violations, in a copy of the source."""
    for package in ("dwd", "dwfs"):
        shutil.copytree(ROOT / package, tmp_path / package, ignore=shutil.ignore_patterns("__pycache__"))
    (tmp_path / "dwd/model/unlisted.py").write_text("import dwd.model.ids\n")
    for module, imported in VIOLATIONS[contract]:
        with (tmp_path / f"{module.replace('.', '/')}.py").open("a") as file:
            file.write(f"\nimport {imported}\n")
    config = (ROOT / "pyproject.toml").read_text()
    (tmp_path / "pyproject.toml").write_text(config.replace(f'name = "{contract}"', f'id = "x"\nname = "{contract}"'))

    argv = [Path(sys.executable).parent / "lint-imports", "--no-logo", "--no-cache", "--contract", "x"]
    environment = {"PYTHONPATH": str(tmp_path), "COLUMNS": "200"}
    done = subprocess.run(argv, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 1, done.stdout + done.stderr
    assert f"{contract} BROKEN" in done.stdout
    if contract != "No cycles":  # that report names only one import of each cycle
        for module, imported in VIOLATIONS[contract]:
            assert (module if module.endswith(".unlisted") else f"{module} -> {imported}") in done.stdout


@pytest.mark.slow
@pytest.mark.duration(100)
def test_static_checks() -> None:
    """Run scripts/check --static, so that scripts/test and continuous integration include it."""
    done = subprocess.run([ROOT / "scripts/check", "--static"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
