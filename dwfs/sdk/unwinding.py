"""Detection of a file that is closed only because its writer has failed.

fsspec.open, pandas and the compression and text wrappers call close() without passing the exception on. That an
exception is being handled proves nothing, because a program may well finish a file in an `except` clause.
"""

import inspect
import sys
from opcode import opmap
from typing import Final

_FAILED_WITH: Final = opmap["WITH_EXCEPT_START"]  # the instruction that calls __exit__ with an exception
_LIBRARIES: Final = frozenset({"dask", "fastparquet", "fsspec", "pandas", "pyarrow"})  # they also close in `finally`


def unwinding_error() -> BaseException | None:
    """Return the exception after which a `with` statement or a data library is cleaning up, if there is one."""
    error = sys.exception()
    if error is None or isinstance(error, GeneratorExit) or (isinstance(error, SystemExit) and not error.code):
        return None
    trace = error.__traceback__  # begins at the frame that is handling it
    if trace is not None and trace.tb_frame.f_globals.get("__name__", "").partition(".")[0] in _LIBRARIES:
        return error
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_code[frame.f_lasti] == _FAILED_WITH:
            return error
        frame = frame.f_back
    return None
