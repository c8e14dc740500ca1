"""Build the Debian packages, the offline wheels and the client, with checksums and a bill of materials."""

import argparse
import hashlib
import json
import re
import shutil
import sys
import tempfile
from pathlib import Path

from scripts.release.client import write_client_source
from scripts.release.packages import build_packages, require_debian
from scripts.release.project import PROJECT, ROOT, BuildFailed, run, write
from scripts.release.wheels import Builder, require_compiler


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/build", description=__doc__)
    parser.add_argument(
        "--output",
        metavar="DIR",
        type=Path,
        default=ROOT / "build/dist",
        help="a new or empty directory (default: build/dist)",
    )
    parser.add_argument(
        "--only", choices=("client", "wheels"), help="build only the client, or all but the Debian packages"
    )
    parser.add_argument(
        "--version", default=PROJECT["version"], help="the version of the artifacts (default: %(default)s)"
    )
    parser.add_argument(
        "--reuse",
        metavar="DIR",
        type=Path,
        help="take the dependencies, unverified, from the wheel directory of an earlier build",
    )
    parser.add_argument("--json", action="store_true", help="print the checksums as one JSON object")
    options = parser.parse_args()
    if not re.fullmatch(r"N\.N\.N((rc|\.dev|\.post)N)?".replace("N", "(0|[1-9][0-9]*)"), options.version):
        parser.error(f"{options.version} is not a version such as 1.2.3, 1.2.3rc1, 1.2.3.dev1 or 1.2.3.post1")
    if options.output.exists() and (not options.output.is_dir() or any(options.output.iterdir())):
        parser.error(f"{options.output} is not an empty directory; remove it, or choose another with --output")
    if options.reuse and not any(options.reuse.glob("*.whl")):
        parser.error(f"{options.reuse} contains no wheels")
    return options


def _report(text: str) -> None:
    print(f"build: {text}", file=sys.stderr)


def _build(options: argparse.Namespace, work: Path, output: Path) -> None:
    if options.only is None:
        require_debian()
    if options.only != "client":
        require_compiler()
    _report("installing the build tools")
    builder, wheels, environment = Builder(work), output / "wheels", work / "environment"
    _report("building the client")
    write_client_source(work / "client", options.version)
    builder.wheel(wheels, work / "client")
    if options.only == "client":
        return
    _report("collecting the dependencies")
    builder.dependencies(wheels, options.reuse and options.reuse.resolve())
    _report("building the full distribution")
    builder.product(wheels, options.version)
    _report("installing the wheels and writing the bill of materials")
    builder.install(wheels, options.version, environment)
    write(output / "sbom.json", run(environment / "bin/dwd", "sbom"))
    if options.only is None:
        _report("building the Debian packages")
        build_packages(environment, options.version, work, output)


def main() -> int:
    """Build in a temporary directory, so that a failed step leaves no artifacts, and return the exit status."""
    options = _parse()
    try:
        options.output.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="dwfs-build-") as name:
            work = Path(name).resolve()
            staged = work / "output"
            _build(options, work, staged)
            files = sorted(path for path in staged.rglob("*") if path.is_file())
            sums = {str(path.relative_to(staged)): hashlib.sha256(path.read_bytes()).hexdigest() for path in files}
            write(staged / "SHA256SUMS", "".join(f"{digest}  {path}\n" for path, digest in sums.items()))
            shutil.copytree(staged, options.output, dirs_exist_ok=True)
    except (BuildFailed, OSError) as error:
        _report(str(error))
        return 1
    print(json.dumps({"output": str(options.output), "sha256": sums}) if options.json else options.output)
    return 0


if __name__ == "__main__":
    sys.exit(main())
