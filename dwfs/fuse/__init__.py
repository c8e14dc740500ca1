"""The FUSE request handlers, errno mapping and interrupts.

Import this package before pyfuse3. It loads the C shim (`dwfs.fuse.shim`) with global symbols, and pyfuse3 resolves its
calls to libfuse when it is imported.
"""

import ctypes
import os

from dwfs.fuse import _shim

ctypes.CDLL(_shim.__file__, os.RTLD_GLOBAL)
