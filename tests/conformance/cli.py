"""scripts/conformance: a suite that no one here wrote, on a fresh mount (4+2 on six bricks), and what it came to.

Suites that are fetched are built outside the repository and named with --from; those of Debian need no folder.
Afterwards the volume is walked by `dwd fsck`, and the logs of our processes must be free of errors.

Exit status: 0 all passed, 1 something failed, 2 bad usage.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import attrs

from tests.cluster.machines import Cluster
from tests.conformance.outcomes import NotOutcomes, Outcomes, open_outcomes
from tests.conformance.pjdfstest import run_pjdfstest
from tests.conformance.record import section, write
from tests.conformance.results import Result
from tests.conformance.s3_tests import run_s3_tests
from tests.conformance.suites import Suite, Task, run_dbench, run_fio, run_fsstress, run_fsx, run_ltp, run_stress_ng
from tests.conformance.xfstests import run_xfstests
from tests.harness.external import external_options
from tests.mount.volume import ROOT, Volume

_XFSTESTS: Final = "xfstests: apt-get install xfslibs-dev uuid-dev libacl1-dev libaio-dev libtool-bin xfsprogs; make"
SUITES: Final[Mapping[str, Suite]] = {
    "pjdfstest": Suite(
        ("pjdfstest", "tests"), "pjdfstest: autoreconf -ifs; ./configure; make pjdfstest", run_pjdfstest
    ),
    "fsx": Suite(("ltp/fsx",), _XFSTESTS, run_fsx),
    "fsstress": Suite(("ltp/fsstress",), _XFSTESTS, run_fsstress),
    "xfstests": Suite(("check", "ltp/fsx"), _XFSTESTS, run_xfstests),
    "ltp": Suite(
        ("runtest/fs", "testcases/bin"), "ltp: make autotools; ./configure --prefix=DIR; make; make install", run_ltp
    ),
    "s3-tests": Suite(
        ("s3tests", ".venv/bin/python"),
        "s3-tests: python3 -m venv .venv; .venv/bin/pip install -r requirements.txt pytest-timeout",
        run_s3_tests,
    ),
    "stress-ng": Suite((), "apt-get install stress-ng", run_stress_ng),
    "dbench": Suite((), "apt-get install dbench", run_dbench),
    "fio": Suite((), "apt-get install fio", run_fio),
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command."""
    options = _parser().parse_args(arguments)
    suite = SUITES[options.suite]
    folder = Path(options.folder).resolve()
    missing = [need for need in suite.needs if not (folder / need).exists()]
    if missing or (not suite.needs and shutil.which(options.suite) is None):
        sys.stderr.write(
            f"{options.suite} is not in {folder} ({', '.join(missing) or 'not installed'}). {suite.build}\n"
        )
        return 2
    if options.outcomes is not None and options.suite != "xfstests":
        sys.stderr.write(f"--outcomes: {options.suite} is run as one, and has nothing to go on with\n")
        return 2
    if options.cluster + options.external + (options.record or options.suite == "xfstests") > 1:
        sys.stderr.write(
            "--cluster and --external exclude each other, --record, and xfstests, which has its own volumes\n"
        )
        return 2
    try:
        outcomes = open_outcomes(options.outcomes, options.suite, _commit())
    except NotOutcomes as error:
        sys.stderr.write(f"{error}\n")
        return 2
    result = (run_on_cluster if options.cluster else run_on_fresh_mount)(suite, folder, options, outcomes)
    if options.record:
        how = _how(options, outcomes)
        write(ROOT / "docs/results/conformance.md", options.suite, section(options.suite, result, how))
    sys.stdout.write(json.dumps(attrs.asdict(result)) + "\n" if options.json else "\n".join(result.lines()) + "\n")
    return 0 if result.is_clean else 1


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/conformance", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--suite", required=True, choices=sorted(SUITES))
    parser.add_argument("--from", dest="folder", default=".", metavar="DIR", help="where the suite was built")
    parser.add_argument("--only", nargs="+", default=[], metavar="NAME", help="of the suite's tests, these")
    parser.add_argument("--seconds", type=float, default=20, help="of each stressor (default 20)")
    parser.add_argument("--seed", type=int, default=1, help="for the suites that draw (default 1)")
    parser.add_argument("--record", action="store_true", help="write the outcome to docs/results/conformance.md")
    parser.add_argument(
        "--outcomes",
        type=Path,
        metavar="FILE",
        help="of xfstests: keep each test's outcome there as it comes, and run only what has none in it yet, or has "
        "failed on another commit",
    )
    parser.add_argument("--cluster", action="store_true", help="run on a follower's mount in a three-node cluster")
    parser.add_argument("--external", action="store_true", help="keep the data in MinIO and the log in PostgreSQL")
    parser.add_argument("--json", action="store_true")
    return parser


def run_on_fresh_mount(suite: Suite, folder: Path, options: argparse.Namespace, outcomes: Outcomes) -> Result:
    """Make a volume, run, look at what is left; all of it is gone afterwards."""
    root = Path(tempfile.mkdtemp(prefix="dwfs-"))
    root.chmod(0o755)  # suites act as other users
    volume = Volume(root, root / "data")
    findings: list[str] = []
    servers = ExitStack()
    try:
        place = volume.mount(
            "-o", "allow_other", *(servers.enter_context(external_options()) if options.external else ())
        )
        scratch = root / "scratch"
        scratch.mkdir()
        task = Task(place, folder, scratch, tuple(options.only), options.seconds, options.seed, _say, outcomes)
        result = suite.run(attrs.evolve(task, data=volume.data))
        report = volume.ask("fsck", check=False)
        if report.get("findings_total") != 0:
            findings.append(f"fsck: {json.dumps(report)}")
    finally:
        with servers:
            findings += volume.end()
        for line in findings:
            _say(line)
    shutil.rmtree(root)
    return attrs.evolve(result, findings=result.findings + tuple(findings))


def run_on_cluster(suite: Suite, folder: Path, options: argparse.Namespace, outcomes: Outcomes) -> Result:
    """Run a suite on a follower's mount in a new three-node cluster, then check and remove the cluster."""
    cluster = Cluster(Path(tempfile.mkdtemp(prefix="dwc-")))
    cluster.root.chmod(0o755)  # suites act as other users
    findings: list[str] = []
    try:
        cluster.begin(3)
        leader = cluster.leader()
        follower = next(machine for machine in cluster.machines if machine is not leader)
        scratch = cluster.root / "scratch"
        scratch.mkdir()
        place = follower.mount("-o", "allow_other")
        task = Task(place, folder, scratch, tuple(options.only), options.seconds, options.seed, _say, outcomes)
        result = suite.run(attrs.evolve(task, data=follower.data))
        report = follower.ask("fsck", check=False)
        if report.get("findings_total") != 0:
            findings.append(f"fsck: {json.dumps(report)}")
    finally:
        findings += cluster.end()
        for line in findings:
            _say(line)
    shutil.rmtree(cluster.root)
    return attrs.evolve(result, findings=result.findings + tuple(findings))


def _commit() -> str:
    return subprocess.run(
        ["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout.strip()


def _how(options: argparse.Namespace, outcomes: Outcomes) -> str:
    commits = outcomes.commits() or [outcomes.commit]
    more = f" --only {' '.join(options.only)}" if options.only else ""
    source = f" --from {Path(options.folder).resolve().name.upper()}" if SUITES[options.suite].needs else ""
    command = (
        f"scripts/conformance --suite {options.suite}{source}{more} --seconds {options.seconds:g} --seed {options.seed}"
    )
    return f"`{command}`, commit {', '.join(commits)}."


def _say(text: str) -> None:
    sys.stderr.write(f"{datetime.now(UTC):%H:%M:%S} {text}\n")
    sys.stderr.flush()


if __name__ == "__main__":
    sys.exit(main())
