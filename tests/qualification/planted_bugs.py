"""Bugs for an installed copy of the product, one for each check."""

import attrs


@attrs.frozen
class Bug:
    check: str
    report: str  # a pattern for the violation that this bug, and no other, causes
    module: str
    old: str
    new: str

    def apply(self, packages):
        path = packages / self.module
        path.write_text(path.read_text().replace(self.old, self.new))


def _before(check, report, module, line, statement):
    """Return a bug that inserts a statement before a line."""
    indent = line[: len(line) - len(line.lstrip())]
    return Bug(check, report, module, line, f"{indent}{statement}\n{line}")


def _in_write(check, report, program, statement):
    """Return a bug in the writes of one program, so that the others still run."""
    line = "            if flags == MAPPED:\n                with SuspendedDeadline():\n"
    condition = f"thread and b':{program}' in open(f'/proc/{{thread}}/cmdline', 'rb').read()"
    return _before(check, report, "dwfs/fuse/operations.py", line, f"if {condition}:\n{16 * ' '}{statement}")


_WRITE = "await self._files.write(fh, off, {}, flags, thread); return len(buf)"
_PRINT_TRACEBACK = "import threading; off == 8192 and threading.Thread(target=lambda: 1 / 0).start()"
ON_ONE_NODE = (
    _in_write("lost", r"^writer-node.*instead of", "Writer", "return len(buf)"),
    _in_write("duplicated", r"^appender-node.*more than once", "Appender", _WRITE.format("bytes(buf) * 2")),
    _in_write("short", r"^closer-node.*instead of", "Closer", _WRITE.format("buf[: len(buf) // 2 + 1]")),
    _in_write("errors", r"^probe-node.*Errno 74", "Probe", "if off == 4096: raise pyfuse3.FUSEError(74)"),
    _in_write("logs", r"dwfs\.log has a traceback", "Probe", _PRINT_TRACEBACK),
    _before(
        "backup",
        "entries differ",
        "dwd/operations/backup/core/standalone.py",
        "    if key == keys.VOLUME:\n",
        "if key[:1] == b'I': value = records.INODE.encode(replace(records.INODE.decode(value), gid=7))",
    ),
    Bug("space", "the bricks of the empty", "dwd/storage/maintenance/gc.py", "await self._collect(unwanted)", "pass"),
    Bug("health", "DWFS_VOLUME_FILLS", "dwd/monitoring/symptoms.py", "left < NEARLY_FULL", "left > NEARLY_FULL"),
    Bug(
        "alerts", "lose_brick", "dwd/monitoring/alerting/io/transport.py", "await self._send(receiver, notice)", "pass"
    ),
)
IN_REGIONS = (
    Bug(
        "regions",
        "entries differ",
        "dwd/statemachine/namespace/tree.py",
        "make.mode, make.gid, state.time",
        "make.mode, make.gid + bool(state.origin), state.time",
    ),
    Bug("fsck", "link", "dwd/statemachine/namespace/tree.py", "links=inode.links + 1,", "links=inode.links + 2,"),
    Bug(
        "features",
        "sealed file",
        "dwd/statemachine/namespace/retention.py",
        "    if inode.retention & SEALED:\n",
        "    if False:\n",
    ),
)
AT_RESTART = (
    _before(
        "recovery",
        "dwd serve",
        "dwd/system/host/data_dir.py",
        "            if not (path / _IDENTITY).exists():\n",
        "if (path / 'mount.sock').exists(): raise FileExistsError(17, 'a stale socket')",
    ),
)
