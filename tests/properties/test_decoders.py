"""Whatever bytes come, from disk, socket or operator: a value or its one named error, in bounded memory and time."""

import ast
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Final

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.harness.sizes import size
from tests.properties.decoder import Decoder
from tests.properties.decoders import DECODERS
from tests.properties.gateway_decoders import GATEWAY_ELSEWHERE
from tests.properties.mangling import mangled
from tests.properties.trial import CORPUS, attempt, corpus_of, kept

ROOT: Final = Path(__file__).parents[2]
_READS: Final = {"decode", "unpack", "unpack_from", "iter_unpack", "b32decode", "b64decode", "fromhex", "convert"}
_NAMED: Final = ("decode_", "parse", "_parse", "unseal", "scan", "unpack_")
_ELSEWHERE: Final = {
    **GATEWAY_ELSEWHERE,
    "dwd.wire.otlp.decode_partial_success": "tests/unit/monitoring/io/test_otlp_http.py",
    "dwd.daemon.group_app._serve": "from the parent process, through a pipe",
    "dwd.net.group_sockets.receive_connection": "a descriptor from the kernel",
    "dwd.net.tls_stream.TlsStream._divert_if_asked": "a number, of a length that has been checked",
    "dwd.statemachine.schema.partition_table.GROUP": "a row of the state store, which has checksums",
    "dwd.statemachine.schema.partition_table.PARTITION": "a row of the state store, which has checksums",
    "dwfs.bench.baselines.load": "tests/insight/test_bench.py",
    "dwd.cli.main._conflict_extract": "converts a request that was already validated",
    "dwd.codec.segment_frames.FrameRange.__init__": "a row of the state store, which has checksums",
    "dwd.catalog.io.build_child._backups": "a row of the state store, which has checksums",
    "dwd.model.segment.Segment.stored_length": "the same",
    "dwd.model.segment.Segment.transform": "the same",
    "dwd.geo.io.sealed_branches.SealedBranches._operations": "authenticated before it is decoded",
    "dwd.geo.io.sealed_branches.SealedBranches.extract": "the same",
    "dwd.catalog.io.child.serve": "a pipe from the daemon, which runs the same release",
    "dwd.catalog.io.processes._outcome": "a pipe from the daemon's own child",
    "dwfs.gateway.rest.sql._query_of": "checks depth and encoding first; tests/insight/test_sql.py",
    "dwd.codec.wrapped_key.parse_root_key": "tests/unit/codec/test_segment_frames.py",
    "dwd.model.segment_settings.parse_compression": "compares with two words",
    "dwd.bricks.buckets.present_bucket_url": "a row of the state store, which has checksums",
    "dwd.metastore.log_database.LogDatabase.records": "rows whose checksums it has verified",
    "dwd.cli.recovery._recover": "converts a request that was already validated",
    "dwd.cli.recovery._set_address": "the same",
    "dwd.daemon.group_data_wiring._hold": "sent by an authenticated node's daemon; malformed text is refused",
    "dwd.daemon.group_data_wiring._rewrap": "the same",
    "dwd.partitions.core.flattening.placements_of": "rows of the state store, which has checksums",
    "dwfs.client.autostart.EmbeddedDaemon.start": "the output of our own dwd serve",
    "dwd.cli.main._schedule_add": "converts a request that was already validated",
    "dwd.partitions.core.forecast._levels": "a row of the state store, which has checksums",
    "dwd.metadata.documents.Documents.all": "rows of the state store, which has checksums",
    "dwd.codec.access_token.new_access_key": "bytes of our own encoder, into text",
    "dwfs.client.tls_relay._Relay._receive": "a length from an authenticated node, which only counts bytes",
    "dwd.audit.core.checkpoints.encode_checkpoint": "bytes of our own encoder, into text",
    "dwd.audit.core.records._escaped": "bytes that were checked to be ASCII",
    "dwd.audit.forwarder.Forwarder._load": "two words of our own; anything else restarts the delivery",
    "dwd.audit.io.directory.AuditDirectory.open": "text that a pattern has matched",
    "dwd.audit.io.export_files.write_export": "converts a report that was already validated",
    "dwd.audit.writer.AuditWriter.keep_failures": "typed JSON of our own; anything else resets the counts",
    "dwd.cli.audit._export": "converts a request that was already validated",
    "dwd.cli.audit._verify": "the same",
    "dwd.cli.compliance._report": "the same",
    "dwfs.gateway.http.exchange.Exchange.event": "Latin-1, which takes any bytes",
    "dwd.model.escaping._meant": "a part of read_name",
    "dwd.host.mountinfo._parse": "the kernel's, with names of anybody: tests/mount/test_shown.py",
    "dwd.host.mountinfo.parse_mounts": "mountinfo._parse for each line",
    "dwd.codec.wal_frame.durable_sequence": "a field of a record that scan has found intact",
    "dwd.metastore.wal_file._parse": "decode_file_header and scan",
    "dwfs.mount_helper.parse": "argparse; what it hands on are the mount options",
    "dwd.maintenance.protection.ProtectionOperations._parse": "parse_protection",
    "dwd.codec.join_token.encode_token": "bytes of our own encoder, into text",
    "dwd.security.pki.metrics_tls.MetricsTls._made": "a certificate that was made just now",
    "dwd.cli.daemonize.BackgroundDaemon.failure": "what our own process says of its end",
    "dwfs.client.autostart._failure": "what our own process says of its end",
    "dwfs.cli.background._wait": "what our own process says of its start",
    "dwd.host.unix_socket.peer_of": "the kernel's",
    "dwfs.fuse.init_flags.with_our_wishes": "the kernel's: tests/unit/dwfs/fuse/test_init_flags.py",
    "dwfs.fuse.init_flags.extended_offer": "the kernel's: tests/unit/dwfs/fuse/test_init_flags.py",
    "dwd.cli.support_bundle._log_line": "a line that is no JSON is one of text: tests/integration/test_debug_bundle.py",
    "dwd.geo.conflicts.operations._compared": "a file of a user, which is text or is not shown",
    "dwd.segments.reader.SegmentReader._compute": "the erasure code, which has checksums before it",
    "dwd.segments.reader._Reconstruction.from_memory": "the erasure code, which has checksums before it",
    "dwd.maintenance.conversion.Converter._run": "of another protection",
    "dwd.backup.core.manifest.Manifest.signer": "hex digits that decode_manifest has checked",
    "dwd.backup.core.manifest.Manifest.index_entries": "hex digits that decode_manifest has checked",
    "dwd.backup.io.repository.Repository.load": "hex digits that decode_manifest has checked",
    "dwd.backup.io.repository.Repository.marked": "hex digits that a pattern has matched",
    "dwd.backup.io.repository.digest_of": "hex digits that a pattern has matched",
    "dwd.backup.core.public_keys.key_report": "bytes of our own encoder, into text",
    "dwd.backup.source.BackupSource._answer": "sent by our own command, as the daemon's user",
    "dwd.cli.backup_source._SegmentSource.read": "sent by our own daemon",
    **{
        f"dwd.cli.drills._{verb}": "what request_of has made of the command line"
        for verb in ("report_drill", "run_drill", "run_runbook", "show_history")
    },
    **{
        f"dwd.cli.backup._{verb}": "what request_of has made of the command line"
        for verb in ("create", "export", "list", "prune", "restore", "verify")
    },
    "dwd.cli.cve._request": "converts a request that was already validated",
    "dwd.cve.io.lookups.query_service": "the envelope of advisories_in: tests/security/test_cve.py",
    "dwd.cve.io.osv_endpoint._answer": "a query of our own child process",
    "dwd.cve.io.scanner._run_pip_audit": "the output of our own child process: tests/security/test_cve.py",
    "dwd.posture.io.installation._difference": "decodes only the base64 that it has just encoded",
    "dwd.cli.upgrade._start": "converts a request that was already validated",
    "dwd.cli.upgrade._rollback": "the same",
    "dwd.upgrade.io.builds._describe": "the output of our own script",
    "dwd.monitoring.history.History.since": "columns of our own",
    "dwd.slo.core.file_format.decode_history": "tests/insight/test_slo_core.py",
    "dwfs.sdk.selection.parse_policy": "reached through the mount options",
    "dwfs.sdk.selection.parse_weights": "reached through the mount options",
    "dwd.slo.core.months.parse_month": "one regular expression: tests/insight/test_slo_core.py",
} | dict.fromkeys(
    (
        f"dwd.cli.main._{verb}"
        for verb in ("debug_bundle", "fsck", "init", "join", "metrics_certificate", "metrics_write", "top")
    ),
    "what request_of has made of the command line",
)


def _ids(decoder: Decoder) -> str:
    return decoder.name


@pytest.mark.parametrize("decoder", DECODERS, ids=_ids)
@settings(max_examples=size(10, 40))
@given(draw=st.randoms(use_true_random=False), measured=st.booleans())
def test_any_bytes_give_a_value_or_the_named_error(decoder: Decoder, draw: Random, measured: bool) -> None:
    """Random, flipped, cut, extended, spliced, lying, nested; from without, and from within and sealed again."""
    attempt(decoder, mangled(draw, decoder.seeds, decoder.inside), measured=measured)


@pytest.mark.parametrize("decoder", DECODERS, ids=_ids)
def test_what_was_once_found_stays_mended(decoder: Decoder) -> None:
    """The corpus: one of each way through it, and what made it misbehave."""
    for raw in kept(decoder):
        attempt(decoder, raw, measured=True)


def test_the_corpus_belongs_to_decoders_that_exist() -> None:
    """Nothing is left of one that went or was renamed; and it is small."""
    assert set(CORPUS.iterdir()) <= {corpus_of(one) for one in DECODERS}
    assert sum(path.stat().st_size for path in CORPUS.iterdir()) < 1 << 18


@pytest.mark.parametrize("decoder", DECODERS, ids=_ids)
def test_a_decoder_takes_what_is_valid(decoder: Decoder) -> None:
    """Else all that is spoilt would be refused at the first byte, and prove nothing."""
    outcomes = [attempt(decoder, seed, measured=False) for seed in decoder.seeds]
    assert any(outcome.startswith("value") for outcome in outcomes), outcomes


def _readers(package: str) -> Iterator[str]:
    """What makes values of bytes: functions, by name or by what they call (methods with their class), and tables."""
    for path in sorted((ROOT / package).rglob("*.py")):
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        tree = ast.parse(path.read_text(encoding="utf-8"))
        for scope, function in _functions(tree):
            if function.name.startswith(_NAMED) or any(map(_reads, ast.walk(function))):
                yield ".".join([module, *scope, function.name])
        for node in tree.body:
            if isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(node.value, ast.Call):
                target = node.targets[0] if isinstance(node, ast.Assign) else node.target
                if ast.unparse(node.value.func).rpartition(".")[2] == "Format":
                    yield f"{module}.{ast.unparse(target)}"


def _reads(node: ast.AST) -> bool:
    """Not what a table decodes, which is tried itself; nor text that takes any bytes, or that we have just encoded."""
    if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in _READS):
        return False
    of = ast.unparse(node.func.value)
    takes_any = len(node.args) > 1 or any(keyword.arg == "errors" for keyword in node.keywords)
    is_ours = of.rpartition(".")[2].isupper() or ".encode(" in of or takes_any
    return node.func.attr != "decode" or not is_ours


def _functions(tree: ast.Module) -> Iterator[tuple[list[str], ast.FunctionDef | ast.AsyncFunctionDef]]:
    for node in tree.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield [], node
        if isinstance(node, ast.ClassDef):
            yield from (
                ([node.name], one) for one in node.body if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef)
            )


def test_no_decoder_is_missing() -> None:
    """What makes values of bytes is in the table, or here with the reason why not; and nothing is here for nothing."""
    covered = {name for decoder in DECODERS for name in decoder.covers}
    found = {name for package in ("dwd", "dwfs") for name in _readers(package)}
    assert not (missing := found - covered - _ELSEWHERE.keys()), sorted(missing)
    assert not _ELSEWHERE.keys() - found
    assert not _ELSEWHERE.keys() & covered
