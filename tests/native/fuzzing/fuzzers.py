"""Builds and runs the fuzz targets with libFuzzer and the address, leak and undefined-behavior sanitizers."""

import re
import subprocess
from pathlib import Path
from typing import Final, NamedTuple

from scripts.extensions import ROOT, WARNINGS
from tests.harness.time_limits import HANG_S
from tests.native.fuzzing.seeds import SEEDS

_HERE: Final = Path(__file__).parent
SOURCES: Final = ROOT / "dwd/system/native"
CRASHES: Final = _HERE / "crashes"  # TARGET-*: inputs that once failed, which every run replays
TARGETS: Final = sorted(path.stem for path in _HERE.glob("targets/*.c"))
_NOT_LINKED: Final = ("py_", "connection", "tcp", "tls_")
_FLAGS: Final = (
    *("-O1", "-gline-tables-only", "-D_GNU_SOURCE", "-DXXH_NO_INLINE_HINTS=1", "-U_FORTIFY_SOURCE", *WARNINGS),
    *("-fsanitize=fuzzer,address,undefined", "-fno-sanitize-recover=all"),
    f"-fsanitize-ignorelist={_HERE}/ignored.txt",
    f"-fsanitize-coverage-ignorelist={_HERE}/ignored.txt",
)


class Result(NamedTuple):
    executions: int
    edges: int  # of the control flow, that the inputs have covered
    crash: str  # the report, if there is one


class Fuzzers:
    """The compiled product code, in a scratch directory."""

    def __init__(self, work: Path, sources: Path = SOURCES) -> None:
        self._work, self._sources = work, sources
        linked = (path for path in sources.glob("*.c") if not path.name.startswith(_NOT_LINKED))
        self._clang("-c", *linked, *_HERE.glob("*.c"))

    def _clang(self, *arguments: object) -> None:
        subprocess.run(["clang", *_FLAGS, f"-I{self._sources}", f"-I{_HERE}", *arguments], cwd=self._work, check=True)

    def run(self, target: str, seed: int, limit: str, crashes: Path) -> Result:
        """Fuzz a target up to a limit, which is an option of libFuzzer. An input that fails is saved in `crashes`."""
        program, corpus = self._work / target, self._work / f"{target}-corpus"
        wrapped = re.findall(r"__wrap_(\w+)\(", (_HERE / "wrapped_calls.c").read_text())
        libraries = ("-lssl", "-lcrypto", "-lzstd", *(f"-Wl,--wrap={name}" for name in wrapped))
        self._clang("-o", program, _HERE / f"targets/{target}.c", *sorted(self._work.glob("*.o")), *libraries)
        corpus.mkdir()
        for number, data in enumerate(SEEDS[target]()):
            (corpus / str(number)).write_bytes(data)
        # An outdated seed would be refused at once, and leave the rest of the parser untested.
        done = _execute("env", "DWFS_FUZZ_ONLY_VALID=1", program, *corpus.iterdir())
        assert done.returncode == 0, done.stderr
        for path in CRASHES.glob(f"{target}-*"):
            (corpus / path.name).write_bytes(path.read_bytes())
        crashes.mkdir(exist_ok=True)
        options = (f"-seed={seed}", f"-timeout={HANG_S:.0f}", "-max_len=20000", "-reload=0", "-print_final_stats=1")
        argv = [program, *options, limit, "-print_funcs=0", f"-artifact_prefix={crashes}/{target}-", corpus]
        done = _execute(*argv)
        counts = (max(map(int, re.findall(rf"{name}: (\d+)", done.stderr)), default=0) for name in ("units", "cov"))
        return Result(*counts, re.sub(r"(?m)^#\d.*\n", "", done.stderr) if done.returncode else "")


def _execute(*argv: object) -> subprocess.CompletedProcess[str]:
    """Run with fixed addresses. They influence the mutations, and Clang 14's runtime cannot handle some."""
    command = ["setarch", "--addr-no-randomize", *argv]
    return subprocess.run(command, check=False, capture_output=True, text=True, errors="replace")
