"""scripts/qualify: run real programs on an installed deployment under overlapping faults. Requires root.

Exit status: 0 no violation, 1 violations found, 2 bad usage.
"""

import argparse
import json
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.conformance.outcomes import open_outcomes
from tests.conformance.pjdfstest import run_pjdfstest
from tests.conformance.suites import Task
from tests.qualification import checks
from tests.qualification.clusters import Cluster, Partitions, Single
from tests.qualification.external import External
from tests.qualification.installations import install, is_installed
from tests.qualification.program import WORK
from tests.qualification.qualification import Qualification, keep_logs, log
from tests.qualification.regions import Regions

DEPLOYMENTS = {kind.__name__.lower(): kind for kind in (Cluster, Regions, External, Partitions, Single)}
_RATE_MAX = 10
_LINK_LIMIT_TEST = "link/05.t"  # creates 65,000 links on a local volume of its own
# The namespace's copies of the machine's own mounts would keep them from ending.
_PREPARE = "umount -alic -t fuse.dwfs; mount -t tmpfs -o mode=755 run /run && ip link set lo up"
# However a run ends, the kernel removes its processes, mounts and networks. The shell reaps orphaned daemons.
_ISOLATED = (
    *("unshare", "--mount", "--net", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"),
    *("sh", "-c", f'{_PREPARE} && "$@"; exit', "sh"),
)


def main():
    parser = _parser()
    options = parser.parse_args()
    if options.root:
        return _run_isolated(options)
    names = {fault.__name__ for lane in DEPLOYMENTS[options.deployment].lanes for fault in lane}
    if not names.issuperset(options.only):
        parser.error(f"--only: the faults of this deployment are {', '.join(sorted(names))}")
    if not 0 < options.rate <= _RATE_MAX:
        parser.error(f"--rate must be above 0 and at most {_RATE_MAX}")
    if options.artifacts and options.installations and is_installed(options.installations):
        parser.error(f"{options.installations} already has an installation, so --artifacts would not be tested")
    if os.geteuid():
        parser.error("namespaces and loop devices require root")
    root = Path(tempfile.mkdtemp(prefix="dwq-", dir=options.directory))
    root.chmod(0o755)  # PostgreSQL and pjdfstest act as other users
    installations = options.installations or root / "installations"
    if not is_installed(installations):
        install(installations, options.artifacts)
    log(f"{options.deployment}, seed {options.seed}, in {root}")
    settings = (f"--root={root}", f"--installations={installations}", f"--seed={options.seed}")
    status = subprocess.call([*_ISOLATED, sys.executable, "-m", __spec__.name, *sys.argv[1:], *settings])
    if status or options.keep:
        log(f"the logs, records and disk images are kept in {root}")
    else:
        shutil.rmtree(root)
    return status


def _run_isolated(options):
    upgrade = not (options.no_upgrade or options.pjdfstest)
    deployment = DEPLOYMENTS[options.deployment](options.root, options.installations, upgrade=upgrade)
    try:
        report = _pjdfstest(deployment, options) if options.pjdfstest else Qualification(deployment, options).run()
    finally:
        keep_logs(deployment)
        subprocess.run(["umount", "-flic", *(host.mountpoint for host in deployment.mounts)], check=False)
    lines = [json.dumps(report)] if options.json else [f"{key}: {value}" for key, value in report.items()]
    sys.stdout.write("\n".join(lines) + "\n")
    return 1 if report["violations"] else 0


def _pjdfstest(deployment, options):
    deployment.build()
    deployment.enable_new_features()
    directory, scratch = deployment.primary_mounts[-1].mountpoint / WORK / "pjdfstest", deployment.root / "scratch"
    directory.mkdir()
    scratch.mkdir()
    if isinstance(deployment, Partitions):
        deployment.admin.dwd("partition split", f"/{WORK}/pjdfstest")
    outcomes = open_outcomes(None, "pjdfstest", "")
    log(f"leaving out {_LINK_LIMIT_TEST}, which does not use the deployment")
    names = {f"{path.parent.name}/{path.name}" for path in options.pjdfstest.glob("tests/*/*.t")}
    selected = tuple(sorted(names - {_LINK_LIMIT_TEST}))
    result = run_pjdfstest(Task(directory, options.pjdfstest, scratch, selected, 0, options.seed, log, outcomes))
    checks.require_clean_fsck(deployment)
    return {"pjdfstest": result.lines(), "violations": [*result.failed, *checks.tracebacks(deployment)]}


def _parser():
    def path(text):
        return Path(text).resolve()

    parser = argparse.ArgumentParser(
        prog="scripts/qualify",
        description=__doc__,
        epilog="\n".join(f"{name:11} {kind.__doc__}" for name, kind in DEPLOYMENTS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("deployment", choices=DEPLOYMENTS)
    add("--minutes", type=float, default=60, help="how long to inject faults (default 60)")
    add("--seed", type=int, default=secrets.randbelow(10**6), help="selects the faults (default: random)")
    add("--rate", type=float, default=1, help="multiplies the programs' frequency of steps (default 1)")
    add("--only", nargs="+", default=[], metavar="FAULT", help="inject only these faults")
    add("--no-upgrade", action="store_true", help="start with this release instead of the previous one")
    add("--settle", type=int, default=600, metavar="SECONDS", help="how long each final check may wait (default 600)")
    add("--pjdfstest", type=path, metavar="DIR", help="run this built suite instead of the programs and faults")
    add("--artifacts", type=path, metavar="DIR", help="install from this output of scripts/build (default: build)")
    add("--installations", type=path, metavar="DIR", help="install here, or reuse what an earlier run installed here")
    add("--directory", type=path, default="/var/tmp", help="where the hosts keep their files (default /var/tmp)")
    add("--keep", action="store_true", help="also keep the files of a run without violations")
    add("--json", action="store_true", help="print the report as JSON")
    add("--root", type=path, help=argparse.SUPPRESS)
    return parser


if __name__ == "__main__":
    sys.exit(main())
