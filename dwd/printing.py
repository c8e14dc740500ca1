"""How a command ends, `dwd` and `dwfs` alike: by then what it printed is written, or its exit code says that it is not.

Rules: a report that could not be written is no success, whatever was done for it. What cannot be said on stderr changes
no exit code: nobody is left who could hear of it.
"""

import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import Final

import msgspec

from dwd.model.errors import DwError, Fault
from dwd.model.shown import shown_text
from dwd.wire.admin import Failed, failed
from dwd.wire.remedies import REMEDIES

FAULT: Final = 4
BUG: Final = 70  # EX_SOFTWARE of sysexits.h
INTERRUPTED: Final = 130  # as shells say SIGINT
READER_GONE: Final = 141  # as shells say SIGPIPE


class OutputFailed(Fault):
    """What a command had to say could not be written."""

    code = "output-failed"


def failure_json(failure: Failed) -> str:
    """One object on one line, in the shape that all errors have."""
    return msgspec.json.encode({"error": msgspec.structs.asdict(failure)}).decode()


@contextmanager
def written() -> Iterator[None]:
    """At its end, what was printed to stdout is written. Raises OutputFailed, and BrokenPipeError: nobody reads."""
    try:
        yield
        sys.stdout.flush()
    except BrokenPipeError:
        raise
    except OSError as error:
        raise OutputFailed(f"the output could not be written: {error.strerror}") from error


def run_command(program: str, command: Callable[[], int], fail: Callable[[DwError], int]) -> int:
    """Run a command, or say why it failed; its exit code."""
    _open_closed()
    try:
        return _run(command, fail)
    except KeyboardInterrupt:
        return INTERRUPTED
    except BrokenPipeError:
        return READER_GONE
    except OutputFailed as error:
        failure = failed(error)
        with suppress(OSError):
            sys.stderr.write(f"{program}: {failure.message} [{failure.code}]\n  {failure.remedy}\n")
        return FAULT
    finally:
        _let_go_of_broken()


def _run(command: Callable[[], int], fail: Callable[[DwError], int]) -> int:
    try:
        return command()
    except SystemExit:  # of --help, whose text still waits to be written
        with written():
            pass
        raise
    except OutputFailed:  # with --json, errors go where nothing can be written
        raise
    except DwError as error:
        return fail(error)


def end_with_bug(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """Show the trace and end now, as sys.excepthook.

    Python's own exit code would be 1, which says findings; and it would wait for threads, one of which may wait for the
    kernel and so keep a mount process alive.
    """
    with suppress(OSError):
        traceback.print_exception(kind, error, trace)
        sys.stderr.flush()
    with suppress(OSError):
        if "--json" in sys.argv:
            text = shown_text(f"{kind.__name__}: {error}")
            sys.stdout.write(failure_json(Failed("bug", text, REMEDIES["bug"], fault=True)) + "\n")
        sys.stdout.flush()
    os._exit(BUG)


def _open_closed() -> None:
    """Python has no stream where a descriptor was closed before it began, and the next file would get its number."""
    if sys.stdout is None:
        sys.stdout = os.fdopen(
            os.open(os.devnull, os.O_RDONLY), "w"
        )  # what is written fails, and so is not lost unseen
    if sys.stderr is None:
        sys.stderr = os.fdopen(os.open(os.devnull, os.O_WRONLY), "w")


def _let_go_of_broken() -> None:
    """Else Python tries once more to write what is left, fails, and makes the exit code 120."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
