"""The artifacts work in a minimal Debian root that has no compiler."""

import json
import re
import time

import pytest

from scripts.release.project import EXTRAS, NAME, PROJECT, name_of
from tests.mount.documents import blocks, replaced
from tests.packaging.roots import ROOT, on_host

pytestmark = [pytest.mark.long, pytest.mark.mount]

VERSION, NEXT = PROJECT["version"], "99.0.0rc1"
INSTALL = "apt-get install -y --no-install-recommends"
DATA = "--data /var/lib/dwfs"
WRITE = "cp -r /usr/share/common-licenses /usr/bin/bash {0}"
COMPARE = "diff -r /usr/share/common-licenses {0}/common-licenses; cmp /usr/bin/bash {0}/bash"


def test_checksums_and_bill_of_materials(artifacts):
    checked = on_host("env", "-C", artifacts, "sha256sum", "--check", "--strict", "SHA256SUMS").stdout
    files = {str(path.relative_to(artifacts)) for path in artifacts.rglob("*") if path.is_file()}
    assert set(re.findall(r"(.*): OK", checked)) == files - {"SHA256SUMS"}
    wheels = {(name_of(path.name.split("-")[0]), path.name.split("-")[1]) for path in artifacts.glob("wheels/*")}
    pins = set(re.findall(r"(?m)^(\S+)==(\S+)", (ROOT / "requirements-dev.lock").read_text()))
    assert wheels - pins == {(NAME, VERSION), (f"{NAME}-client", VERSION)}
    components = json.loads((artifacts / "sbom.json").read_text())["components"]
    listed = {(name_of(component["name"]), component.get("version")) for component in components}
    assert wheels - listed == {(f"{NAME}-client", VERSION)}
    assert {"libfuse", "isa-l"} <= dict(listed).keys()
    assert any(re.match(rf"native:{NAME}:xxHash:\d", component["bom-ref"]) for component in components)


def test_the_package_depends_on_the_libraries_of_the_extensions(artifacts):
    (package,) = artifacts.glob(f"{NAME}-{VERSION}_*.deb")
    depends = on_host("dpkg-deb", "--field", package, "Depends").stdout
    assert {"libfuse", "libssl", "libzstd"} <= set(re.findall(r"([a-z]+)\S* \(>= ", depends))


def test_package(system):
    """With -s, this prints the figures in docs/results/packaging.md."""
    system.sh(f"{INSTALL} --download-only /dist/*.deb; sync -f /")
    start = time.monotonic()
    system.sh(f"{INSTALL} /dist/*.deb", offline=True)
    installed = time.monotonic()
    system.sh("mount -t fuse.dwfs /var/lib/dwfs /mnt; echo first > /mnt/file; sync /mnt/file")
    print(f"install {installed - start:.1f} s, mount {time.monotonic() - installed:.1f} s")  # noqa: T201
    system.sh(WRITE.format("/mnt"))
    assert system.sh(f"dpkg --verify {NAME} {NAME}-{VERSION}").stdout == ""
    system.sh(f"dwd sbom; dwd sql {DATA} 'SELECT path FROM files'")
    check_integration(system)
    check_mount_without_root(system)

    assert "in use by" in system.sh(f"apt-get purge -y {NAME} {NAME}-{VERSION}", check=False).stderr
    system.sh(f"umount /mnt; dwd stop {DATA}; apt-get purge -y {NAME} {NAME}-{VERSION}")
    assert system.sh("find / -xdev -regextype egrep -regex '/(opt|usr|etc)/.*(dwfs|dwd).*'").stdout == ""
    system.sh(f"{INSTALL} /dist/*.deb; echo '/var/lib/dwfs /mnt fuse.dwfs nocreate 0 0' > /etc/fstab; mount /mnt")
    system.sh(COMPARE.format("/mnt"))


def check_integration(system):
    audit = "from dwd.security.posture.io.installation import installed_files; print(installed_files().changed)"
    assert system.sh(f"/opt/dwfs/current/bin/python -c '{audit}'").stdout == "()\n"
    system.sh(f"{INSTALL} groff-base systemd")
    for page, text in (
        ("dwd.1", "dwd upgrade start"),
        ("dwfs.1", "--cache-dir"),
        ("mount.fuse.dwfs.8", "fstab"),
        ("umount.fuse.dwfs.8", "durable"),
    ):
        shown = system.sh(f"zcat /usr/share/man/man{page[-1]}/{page}.gz | groff -k -man -ww -Tascii -P-cbou")
        assert (text in shown.stdout, shown.stderr) == (True, "")
    for program in ("dwd", "dwfs"):
        system.sh(f". /usr/share/bash-completion/completions/{program}; complete -p {program}")
        system.sh(f"grep '^#compdef {program}' /usr/share/zsh/vendor-completions/_{program}")
    units = "dwd.service dwd@srv.service dwfs-gateway.service mnt-dwfs.mount"
    system.sh(f"systemd-analyze verify {units}; systemctl enable {units}")


def check_mount_without_root(system):
    system.sh("useradd --create-home --uid 1234 ann")
    mounted = system.sh(f"mkdir mnt; dwfs mount mnt; {WRITE.format('mnt')}; grep ann/mnt /proc/mounts", user="ann")
    assert "user_id=1234" in mounted.stdout
    stop = "dwfs umount mnt; dwd stop"
    system.sh(f"{stop}; test ! -e mnt/bash; dwfs mount mnt; {COMPARE.format('mnt')}; {stop}", user="ann")


def test_upgrade(system, artifacts):
    """The next release is this source with another version. tests/recovery upgrades from earlier code."""
    on_host(
        ROOT / "scripts/build", "--version", NEXT, "--reuse", artifacts / "wheels", "--output", system.path / "next"
    )
    system.sh(f"{INSTALL} /dist/*.deb; dwfs mount {DATA} /mnt; {WRITE.format('/mnt')}")

    def assert_running(version):
        assert system.sh("dwd --version").stdout == f"dwd {version}\n"
        commands = system.sh("cat /proc/[0-9]*/cmdline", check=False).stdout
        assert (f"/opt/dwfs/{NEXT}/bin/python" in commands) == (version == NEXT)
        system.sh(f"{COMPARE.format('/mnt')}; echo {version} >> /mnt/log; sync /mnt/log")

    assert "dwd upgrade start" in system.sh(f"{INSTALL} /next/*.deb").stdout
    assert_running(VERSION)
    start = "start --settle 1s --link /opt/dwfs/current"
    for command, version in ((start, NEXT), ("rollback --settle 1s", VERSION), (start, NEXT), ("finalize", NEXT)):
        system.sh(f"/opt/dwfs/{NEXT}/bin/dwd upgrade {command} {DATA} --yes")
        assert_running(version)
    assert "in use by" in system.sh(f"apt-get purge -y {NAME}-{VERSION}", check=False).stderr  # the mount
    system.sh(f"umount /mnt; apt-get purge -y {NAME}-{VERSION}; dwfs mount {DATA} /mnt; dwd fsck {DATA}")
    assert system.sh("ls /opt/dwfs").stdout.split() == [NEXT, "current"]
    assert system.sh("cat /mnt/log").stdout.split() == [VERSION, NEXT, VERSION, NEXT, NEXT]
    assert_running(NEXT)

    system.sh(f"umount /mnt; dwd stop {DATA}; dpkg --install /dist/*.deb; apt-get purge -y {NAME}-{NEXT}")
    assert system.sh("dwd --version").stdout == f"dwd {VERSION}\n"


def test_wheels_install_offline(system):
    prefix = f"/opt/dwfs/{VERSION}"
    system.sh(f"{INSTALL} python3-venv fuse3; python3 -m venv {prefix}")
    install = f"{prefix}/bin/pip install --no-index --find-links /dist/wheels '{NAME}[{','.join(EXTRAS)}]'"
    system.sh(f"{install}; {prefix}/bin/pip check", offline=True)
    assert "no package installed" in system.sh("dpkg --install /dist/*.deb", check=False).stderr
    for step in (WRITE, COMPARE):
        system.sh(f"PATH={prefix}/bin:$PATH; dwfs mount /mnt; {step.format('/mnt')}; dwfs umount /mnt; dwd stop")


def test_the_readme(system):
    script = replaced(blocks("README.md")["Installing without a compiler"], {"sudo apt-get install": INSTALL})
    system.sh(f"{INSTALL} python3-venv; mkdir build; mv /dist build\n{script}")
    system.sh("dwfs --version; client/bin/python -c 'import dwfs.sdk.fsspec_driver'")
