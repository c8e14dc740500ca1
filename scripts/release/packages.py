"""The Debian packages.

dpkg replaces a package's files when it upgrades it, but `dwd upgrade` needs the old release beside the new one. Each
release's environment is therefore a package with the version in its name, as kernels are. The main package depends on
it, and holds the files that exist only once.
"""

import base64
import hashlib
import os
import platform
import re
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from scripts.release.manual import write_manual_pages
from scripts.release.project import NAME, PROJECT, ROOT, BuildFailed, run, write

_SCRIPTS: Final = Path(__file__).with_name("maintainer_scripts.sh")
_PYTHON: Final = f"python{sysconfig.get_python_version()}"
_INTERPRETER: Final = Path("/usr/bin", _PYTHON)
_PACKAGES: Final = f"lib/{_PYTHON}/site-packages"


def require_debian() -> None:
    """Raise BuildFailed unless a package can depend on this interpreter."""
    if Path(sys.executable).resolve() != _INTERPRETER or not Path("/etc/debian_version").exists():
        raise BuildFailed(f"the Debian packages need Debian's Python, not {sys.executable}; use --only wheels")


def build_packages(environment: Path, version: str, work: Path, output: Path) -> None:
    """Build both packages from an installed environment, which is consumed, and the bill of materials in `output`."""
    main, release, prefix = work / NAME, work / f"{NAME}-{version}", f"/opt/dwfs/{version}"
    _lay_out_main(main, environment, version)
    _archive(main, "main", version, output, {
        "Architecture": "all",
        "Depends": release.name,
        "Description": "erasure-coded POSIX file system\n Commands, mount helpers, systemd units and manual pages.",
    })  # fmt: skip

    _relocate(environment, prefix)
    (release / "opt/dwfs").mkdir(parents=True)
    environment.rename(release / prefix.lstrip("/"))
    write(release / f"usr/share/doc/{release.name}/sbom.json", (output / "sbom.json").read_bytes())
    libraries = ", ".join(_linked_libraries())
    _archive(release, "release", version, output, {
        "Architecture": run("dpkg", "--print-architecture").strip(),
        "Depends": f"{_PYTHON}, fuse3, {libraries}, libc6 (>= {platform.libc_ver()[1]}), libstdc++6, zlib1g",
        "Recommends": "ca-certificates",
        "Description": f"erasure-coded POSIX file system, release {version}\n The Python environment in {prefix}.",
    })  # fmt: skip


def _linked_libraries() -> Iterator[str]:
    """Yield a dependency on each library that the C extensions are linked to. Its name varies between releases."""
    for stem, module in (("libfuse3", "fuse3"), ("libssl", "libssl"), ("libzstd", "libzstd")):
        package = re.findall(rf"{stem}-?\d\w*", run("dpkg-query", "-Wf", "${Depends}", f"{stem}-dev"))[0]
        version = run("pkg-config", "--modversion", module).strip()
        if stem == "libssl":  # its frequent patch releases add no symbols
            version = version.rpartition(".")[0]
        yield f"{package} (>= {version})"


def _lay_out_main(tree: Path, environment: Path, version: str) -> None:
    for program in PROJECT["scripts"]:
        link = tree / ("usr/sbin" if "mount." in program else "usr/bin") / program
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(f"/opt/dwfs/current/bin/{program}")
    for unit in (environment / _PACKAGES / "dwd/daemon/units").iterdir():
        write(tree / "usr/lib/systemd/system" / unit.name, unit.read_bytes())
    for program in ("dwd", "dwfs"):
        for shell, path in (("bash", "bash-completion/completions/"), ("zsh", "zsh/vendor-completions/_")):
            write(tree / f"usr/share/{path}{program}", run(environment / "bin" / program, "completion", shell))
    write_manual_pages(tree / "usr/share/man", version)


def _relocate(environment: Path, prefix: str) -> None:
    """Make an environment work at `prefix`. The hashes in RECORD follow, because `dwd security audit` checks them."""
    changed = {}
    for script in list((environment / "bin").iterdir()):
        if script.is_symlink():
            script.unlink()
            script.symlink_to(_INTERPRETER)
        elif script.name.lower().startswith("activate"):
            script.unlink()
        else:
            content = script.read_bytes().replace(bytes(environment), prefix.encode())
            script.write_bytes(content)
            digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
            path = f"../../../bin/{script.name}"
            changed[path] = f"{path},sha256={digest},{len(content)}"
    for record in (environment / _PACKAGES).glob("*.dist-info/RECORD"):
        write(
            record, "".join(changed.get(row.partition(",")[0], row) + "\n" for row in record.read_text().splitlines())
        )
    write(environment / "pyvenv.cfg", f"home = {_INTERPRETER.parent}\ninclude-system-site-packages = false\n")
    run(_INTERPRETER, "-m", "compileall", "-qf", "-j0", "-s", environment, "-p", prefix, environment / _PACKAGES)


def _archive(tree: Path, role: str, version: str, output: Path, fields: dict[str, str]) -> None:
    write(tree / f"usr/share/doc/{tree.name}/copyright", (ROOT / "LICENSE").read_bytes())
    files = sorted(path for path in tree.rglob("*") if not path.is_symlink() and path.is_file())
    sums = {path.relative_to(tree): hashlib.md5(path.read_bytes(), usedforsecurity=False).hexdigest() for path in files}
    write(tree / "DEBIAN/md5sums", "".join(f"{digest}  {path}\n" for path, digest in sums.items()))
    control = {
        "Package": tree.name,
        "Version": version.replace(".dev", "~~dev").replace("rc", "~rc"),  # dpkg then orders versions as pip does
        "Maintainer": f"DataWarehouse FS maintainers <{os.environ.get('DEBEMAIL', 'root@localhost')}>",
        "Section": "otherosfs",
        "Priority": "optional",
        "Installed-Size": str(sum(path.stat().st_size // 1024 + 1 for path in files)),
    } | fields
    write(tree / "DEBIAN/control", "".join(f"{name}: {value}\n" for name, value in control.items()))
    functions = _SCRIPTS.read_text()
    for step in re.findall(rf"(?m)^{role}_(\w+)\(\)", functions):
        write(tree / "DEBIAN" / step, f'{functions}\nrelease=/opt/dwfs/{version}\n{role}_{step} "$@"\n', 0o755)
    run("dpkg-deb", "--root-owner-group", "-Zzstd", "-z9", "--build", tree, output)  # xz unpacks too slowly
