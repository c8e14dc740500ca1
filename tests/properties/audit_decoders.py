"""The decoders of audit logs and their exports."""

import tempfile
from pathlib import Path

import msgspec

from dwd.model.errors import AuditDamaged
from dwd.model.units import MIB
from dwd.security.audit.core import blocks, checkpoints, records
from dwd.security.audit.io import export_files
from dwd.security.audit.io.log_files import LogFiles
from tests.properties.decoder import Decoder

_GOLDEN = Path(__file__).parents[1] / "golden/audit-v4"
_FILE = (_GOLDEN / "0000000000000000.log").read_bytes()
_RECORD = records.encode_record(records.Event(kind="auth", action="login", detail={"principal": "p"}), 0)
_BLOCK = msgspec.msgpack.encode(blocks.Block(0, [_RECORD], checkpoints.Head(), 0, ()))
_TREE = b'{"node":1,"first":0,"subtrees":[],"anchor_first":0,"anchor_size":0,"anchor_root":""}'


def _log_file(raw: bytes) -> object:
    with tempfile.TemporaryDirectory(prefix="dwfs-") as directory:
        (Path(directory) / "0000000000000000.log").write_bytes(raw)
        log = LogFiles(Path(directory), "dwfs/00/1/0123456789abcdef", bytes(32), None)
        log.resume(None)
        return log.read(0)


def _tree(raw: bytes) -> object:
    with tempfile.NamedTemporaryFile(prefix="dwfs-") as file:
        Path(file.name).write_bytes(raw)
        return export_files._read_tree(Path(file.name))


def audit() -> list[Decoder]:
    """Return the decoders."""
    table = (
        ("audit block", blocks.decode_block, _BLOCK, "core.blocks.decode_block"),
        ("audit record", records.decode_record, _RECORD, "core.records.decode_record"),
        (
            "audit checkpoint",
            checkpoints.decode_checkpoint,
            (_GOLDEN / "checkpoint").read_bytes(),
            "core.checkpoints.decode_checkpoint",
        ),
        (
            "audit key",
            checkpoints.decode_public_key,
            checkpoints.encode_public_key(bytes(32)),
            "core.checkpoints.decode_public_key",
        ),
        ("audit log file", _log_file, _FILE, "io.log_files.LogFiles.blocks"),
        ("audit export tree", _tree, _TREE, "io.export_files._read_tree"),
    )
    return [
        Decoder(name, decode, (AuditDamaged,), (seed,), (f"dwd.security.audit.{covers}",), extra_memory_bytes=16 * MIB)
        for name, decode, seed, covers in table
    ]
