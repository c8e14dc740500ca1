"""What is around every handler: failures become FUSEError, its time is measured and traced, its task is known by it.

Nobody else raises FUSEError.
"""

import errno
import functools
import gc
import inspect
import logging
from collections.abc import Callable, Coroutine
from time import perf_counter
from types import FrameType
from typing import Final, ParamSpec, TypeAlias, TypeVar, cast

import pyfuse3
import trio

from dwd.model.errors import DwError, NamespaceRefusal, NoSpace
from dwfs.answers import DaemonFault
from dwfs.lately import LATELY
from dwfs.metering import METERS, Meter
from dwfs.patience import Interrupted
from dwfs.slowness import SLOW_S, Slow
from dwfs.tracing import KEPT, PLAIN_S, TRACER
from dwfs.watch import REQUESTS

_Parameters = ParamSpec("_Parameters")
_Result = TypeVar("_Result")
_Handler: TypeAlias = Callable[_Parameters, Coroutine[None, None, _Result]]
_Arguments: TypeAlias = tuple[object, ...]

_NUMBERED: Final = (NamespaceRefusal, DaemonFault)
_ASKERS: Final[dict[str, Callable[[_Arguments], int]]] = {}  # by operation; in a closure each request would copy it
_LINKS_MAX: Final = 16  # between a task of pyfuse3 and our handler there are five

log = logging.getLogger(__name__)


def errno_of(error: DwError) -> int:
    """The errno that an application sees. What concerns the daemon and not the request is EIO."""
    if isinstance(error, _NUMBERED):
        return error.number or errno.EIO
    if isinstance(error, Interrupted):
        return errno.EINTR
    return errno.ENOSPC if isinstance(error, NoSpace) else errno.EIO


def answering(handler: _Handler[_Parameters, _Result]) -> _Handler[_Parameters, _Result]:
    """Let a handler of pyfuse3 raise what the engine raises, and meter it: its name is the operation.

    Every request passes here, so what is done for all of them is written out, and calls are left to the rare ones.
    Between two requests the core has run other programs: each object touched here must be fetched anew (ADR 19).
    """
    meter = METERS[handler.__name__]
    _ASKERS[meter.operation] = _asker_of(handler)

    @functools.wraps(handler)
    async def answer(*args: object) -> _Result:  # pyfuse3 passes all by position
        if not meter.left:
            meter.begin_run(REQUESTS.last)
            began = perf_counter()
        else:
            meter.left -= 1
            began = REQUESTS.last
        try:
            result = await handler(*args)  # type: ignore[call-arg, arg-type]
        except DwError as error:
            _end(meter, args, began, error)
            raise pyfuse3.FUSEError(errno_of(error)) from None
        if perf_counter() - began < REQUESTS.plain_s:
            meter.plain += 1
            return result
        _end(meter, args, began, None)
        return result

    return cast("_Handler[_Parameters, _Result]", answer)


def _end(meter: Meter, arguments: _Arguments, began: float, error: DwError | None) -> None:
    """A request is over that is not plain, or that began a run."""
    took, kept, failure = perf_counter() - began, KEPT.get(), ""
    thread = _ASKERS[meter.operation](arguments)
    if error is None:
        if took < PLAIN_S and not (kept and kept.calls):
            meter.sample = thread, took
    elif not isinstance(error, NamespaceRefusal):
        meter.failed += 1
        failure = error.code
        log.warning("%s: %s", meter.operation, error)
    meter.book(thread, took)
    if took >= SLOW_S:
        slow = _told(meter.operation, arguments, thread, (began, began + took), failure)
        LATELY.was_slow(trio.lowlevel.current_task(), slow)
    TRACER.end(meter.operation, took, failure)


def _asker_of(handler: _Handler[_Parameters, _Result]) -> Callable[[_Arguments], int]:
    """Finds the thread behind a handler's arguments: the kernel names it, or it has opened the handle. 0: unknown."""
    names = inspect.signature(handler).parameters
    if "ctx" in names:
        return lambda args: cast("pyfuse3.RequestContext", args[-1]).pid
    if "fh" in names:
        return lambda args: LATELY.handles.opener(cast("int", args[1]))
    return lambda _: 0


def _told(
    operation: str, arguments: tuple[object, ...], thread: int, times: tuple[float, float], failure: str = ""
) -> Slow:
    """An operation as it is kept; one without a context is about a handle."""
    number, name = 0, b""
    match arguments:
        case (_, int() as number, bytes() as name, *_, pyfuse3.RequestContext()):
            pass
        case (_, int() as number, *_, pyfuse3.RequestContext()):
            pass
        case (_, int() as fh, *_):
            number = LATELY.handles.number_of(fh)
        case _:
            pass
    return Slow(operation, *times, pid=thread, number=number, name=name, failure=failure)


def lasting(task: trio.lowlevel.Task) -> Slow | None:
    """The operation in which a task waits; None: it answers no request."""
    frame = _frame_of(task)
    if frame is None:
        return None
    known = frame.f_locals
    thread = _ASKERS[known["meter"].operation](known["args"])
    return _told(known["meter"].operation, known["args"], thread, (known["began"], perf_counter()))


def arguments_of(task: trio.lowlevel.Task) -> tuple[object, ...]:
    """What the handler in which a task waits was called with; nothing: the task answers no request."""
    frame = _frame_of(task)
    arguments: tuple[object, ...] = () if frame is None else frame.f_locals["args"]
    return arguments


def _frame_of(task: trio.lowlevel.Task) -> FrameType | None:
    link: object = task.coro
    for _ in range(_LINKS_MAX):
        frame: FrameType | None = getattr(link, "cr_frame", None)
        if frame is not None and frame.f_globals is globals():  # answer(), above: nothing else here is a coroutine
            return frame
        link = _awaited(link)
    return None


def _awaited(link: object) -> object:
    """What a coroutine waits for. Those of Cython are wrapped, and only the collector of garbage is told what is in."""
    if hasattr(link, "cr_await"):
        awaited: object = link.cr_await
        return awaited
    return next((each for each in gc.get_referents(link) if hasattr(each, "cr_await")), None)
