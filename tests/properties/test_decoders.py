"""For any input from disk, socket or operator, a decoder returns or raises its error, in bounded memory and time."""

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
from tests.properties.trial import CORPUS, attempt, corpus_of, load_corpus

ROOT: Final = Path(__file__).parents[2]
_READS: Final = {"decode", "unpack", "unpack_from", "iter_unpack", "b32decode", "b64decode", "fromhex", "convert"}
_NAMED: Final = ("decode_", "parse", "_parse", "unseal", "scan", "unpack_")
_ELSEWHERE: Final = {
    "dwd.cli.mount_places.MountPlaces._infer_origin": "the volume id in a report of the daemon",
    "dwd.storage.maintenance.healing.Healer.scan_problem": "decodes nothing",
    "dwd.system.host.mounted_paths.read_origin": "msgspec, with its error converted",
    "dwfs.cli.warmup._Warmup.scan": "lists directories",
    "dwfs.cli.tree_fence.TreeFence._ask": "msgspec, on a reply of the local mount",
    "dwfs.cli.warmup._request": "msgspec, with its error converted",
    "dwfs.engine.cache_file.CacheFile._stored": "tests/unit/dwfs/engine/test_cache_file.py",
    "dwfs.fuse.unanswered._Request.of": "a request from the kernel",
    "dwfs.fuse.unanswered._Request.is_repeatable": "the same",
    "dwfs.fuse.unanswered.UnansweredRequests._refuse": "the same",
    "dwfs.handover.shared_table.SharedLog.__init__": "memory that only the mount's workers can write",
    "dwfs.handover.shared_table.SharedTable._row": "the same",
    "dwfs.engine.journal_file.JournalFile._read_checkpoint": "tests/unit/dwfs/engine/test_journal_file.py",
    "dwfs.engine.journal_file._frame_at": "tests/unit/dwfs/engine/test_journal_file.py",
    "dwfs.engine.journal_file.read_header": "tests/unit/dwfs/engine/test_journal_file.py",
    "dwd.storage.metastore.change_journal.has_mark": "a value of the right length",
    "dwd.statemachine.schema.tombstone_rows.TombstoneDecoder.current": "only the formats of table 5",
    "dwd.storage.metastore.change_journal.keys_since": "tests/unit/storage/metastore/test_increments.py",
    "dwd.storage.metastore.snapshot_files.SnapshotFiles._assembled": "tests/unit/storage/metastore/test_increments.py",
    "dwd.operations.backup.io.sealing_journal.SealingJournal.open": "authenticated records of a fixed size",
    "dwd.wire.admin.backup_fill.FillRequest.objects": "hex digits that the request's decoder has checked",
    "dwd.daemon.recovery.filling.GroupFiller._read": "the same",
    "dwfs.csi.codec.decode": "tests/csi/test_input.py",
    "dwfs.csi.rules.parse_parameters": "tests/csi/test_input.py",
    "dwfs.csi.volumes.Volumes._credentials": "msgspec, on a report of the daemon",
    "dwfs.csi.volumes.Volumes.quotas": "msgspec, on a report of the daemon",
    **GATEWAY_ELSEWHERE,
    "dwd.geo.core.scheduled_seals.sealing_job": "a row of the state store, which has checksums",
    "dwd.statemachine.geo.merge._restore": "a row of the state store, which has checksums",
    "dwd.security.compliance.restores._users": "a row of the state store, which has checksums",
    "dwd.statemachine.schema.trash_settings.period_s": "a row of the store; a malformed one means 0",
    "dwd.container.enrollment.request_token": "text that it has authenticated",
    "dwd.security.audit.core.records.escaped_path": "bytes that it has found to be ASCII",
    "dwd.security.compliance.enforcement.check_storage_tls": "a row of the state store, which has checksums",
    "dwd.storage.metastore.database_tls.database_tls_problem": "the keywords of libpq",
    "dwd.system.net.s3.S3Bucket._put": "base64 that it has made itself",
    "dwd.wire.otlp.decode_partial_success": "tests/unit/monitoring/io/test_otlp_http.py",
    "dwd.codec.cluster_copy.decode_cluster_copy": "tests/unit/codec/test_cluster_copy.py",
    "dwfs.engine.lost_and_found.LostAndFound.store_all": "a name that it has made itself",
    "dwd.daemon.group_app._serve": "from the parent process, through a pipe",
    "dwd.system.net.group_sockets.receive_connection": "a descriptor from the kernel",
    "dwd.system.net.tls_stream.TlsStream._divert_if_requested": "a number, of a length that has been checked",
    "dwd.model.bitmaps.decode_bitmap": "any bytes are a bitmap",
    "dwd.statemachine.schema.brick_index.BITMAP": "a row of the state store, which has checksums",
    "dwd.statemachine.schema.brick_index.HOLDING": "a row of the state store, which has checksums",
    "dwd.statemachine.schema.brick_index.name_in": "a row of the state store, which has checksums",
    "dwd.statemachine.schema.shard_queue_rows.queued_bricks": "a row of the state store, which has checksums",
    "dwd.statemachine.schema.shard_queue_rows.queued_rows": "a row of the state store, which has checksums",
    "dwd.statemachine.schema.partition_table.ARRIVAL": "a row of the state store, which has checksums",
    "dwd.statemachine.schema.partition_table.BARRIER": "a row of the state store, which has checksums",
    "dwd.statemachine.schema.partition_table.GROUP": "a row of the state store, which has checksums",
    "dwd.statemachine.schema.partition_table.HANDOVER": "a row of the state store, which has checksums",
    "dwd.statemachine.schema.partition_table.PARTITION": "a row of the state store, which has checksums",
    "dwfs.bench.baselines.load": "tests/monitoring/test_bench.py",
    "dwd.cli.offline._key_generate": "converts a request that was already validated",
    "dwd.system.host.command_parser.CommandParser.parse_known_args": "reached through the command line",
    "dwd.cli.main._top": "converts a request that was already validated",
    "dwd.codec.segment_frames.FrameRange.__init__": "a row of the state store, which has checksums",
    "dwd.catalog.io.build_child._backups": "a row of the state store, which has checksums",
    "dwd.model.segment.Segment.stored_length": "the same",
    "dwd.model.segment.Segment.transform": "the same",
    "dwd.geo.io.sealed_branches.SealedBranches._operations": "authenticated before it is decoded",
    "dwd.geo.io.sealed_branches.SealedBranches.extract": "the same",
    "dwd.catalog.io.child.receive": "a pipe from the daemon, which runs the same release",
    "dwd.catalog.io.processes._outcome": "a pipe from the daemon's own child",
    "dwfs.gateway.rest.sql._query_of": "checks depth and encoding first; tests/catalog/test_sql.py",
    "dwd.codec.wrapped_key.parse_root_key": "tests/unit/codec/test_segment_frames.py",
    "dwd.model.segment_settings.parse_compression": "compares with two words",
    "dwd.storage.bricks.buckets.present_bucket_url": "a row of the state store, which has checksums",
    "dwd.storage.metastore.log_database.LogDatabase.records": "rows whose checksums it has verified",
    "dwd.cli.recovery._recover": "converts a request that was already validated",
    "dwd.cli.recovery._set_address": "the same",
    "dwd.daemon.wiring.group_data._hold": "sent by an authenticated node's daemon; malformed text is refused",
    "dwd.daemon.wiring.group_data._rewrap": "the same",
    "dwd.partitions.core.cuts.placements_of": "rows of the state store, which has checksums",
    "dwfs.client.autostart.EmbeddedDaemon.start": "the output of our own dwd serve",
    "dwd.cli.main._schedule_add": "converts a request that was already validated",
    "dwd.partitions.core.forecast._levels": "a row of the state store, which has checksums",
    "dwd.storage.metadata.documents.Documents.all": "rows of the state store, which has checksums",
    "dwd.codec.access_token.new_access_key": "bytes of our own encoder, into text",
    "dwd.system.net.tls_relay._Relay._receive": "a length from an authenticated node, which only counts bytes",
    "dwd.security.audit.core.checkpoints.encode_checkpoint": "bytes of our own encoder, into text",
    "dwd.security.audit.forwarder.Forwarder._load": "two words of our own; anything else restarts the delivery",
    "dwd.security.audit.io.directory.AuditDirectory.open": "text that a pattern has matched",
    "dwd.security.audit.io.export_files.write_export": "converts a report that was already validated",
    "dwd.security.audit.writer.AuditWriter.keep_failures": "typed JSON of our own; anything else resets the counts",
    "dwd.cli.audit._export": "converts a request that was already validated",
    "dwd.cli.audit._verify": "the same",
    "dwd.cli.compliance._report": "the same",
    "dwfs.gateway.http.exchange.Exchange.event": "Latin-1, which takes any bytes",
    "dwd.model.escaping._unescape": "a part of read_name",
    "dwd.system.host.mountinfo._parse": "from the kernel, with any names: tests/mount/test_name_escaping.py",
    "dwd.system.host.mountinfo.parse_mounts": "mountinfo._parse for each line",
    "dwd.codec.wal_frame.durable_sequence": "a field of a record that scan has found intact",
    "dwd.storage.metastore.wal_file._parse": "decode_file_header and scan",
    "dwfs.mount_helper.parse": "argparse; it passes on only the mount options",
    "dwd.storage.maintenance.protection.ProtectionOperations._parse": "parse_protection",
    "dwd.codec.join_token.encode_token": "bytes of our own encoder, into text",
    "dwd.system.pki.metrics_tls.MetricsTls._new_context": "a certificate that was made just now",
    "dwd.cli.daemonize.BackgroundDaemon.failure": "the exit report of our own process",
    "dwfs.client.autostart._failure": "the exit report of our own process",
    "dwfs.cli.background._wait": "the startup report of our own process",
    "dwd.system.host.unix_socket.peer_of": "the kernel's",
    "dwfs.fuse.init_flags.patch_init_reply": "the kernel's: tests/unit/dwfs/fuse/test_init_flags.py",
    "dwfs.fuse.init_flags.extended_offer": "the kernel's: tests/unit/dwfs/fuse/test_init_flags.py",
    "dwd.cli.support_bundle._log_line": (
        "a line that is not JSON is treated as text: tests/integration/test_debug_bundle.py"
    ),
    "dwd.geo.conflicts.operations._text_diff": "a file of a user, which is text or is not shown",
    "dwd.storage.segments.reader.SegmentReader._compute": "the erasure code, which has checksums before it",
    "dwd.storage.segments.reader._Reconstruction.from_memory": "the erasure code, which has checksums before it",
    "dwd.storage.maintenance.conversion.Converter._round": "converts data to another protection",
    "dwd.cli.child_commands._parse_result": "the output of a child process of the same release",
    "dwd.geo.replication.dedup.DedupIndex.scan_segments": "rows of the state store, which has checksums",
    "dwd.model.tiers._parse_choice": "compares with a list of words",
    "dwd.security.audit.core.selection._parse_time_ms": "an option's text, which the standard library parses",
    "dwd.operations.backup.core.manifest.Manifest.signer": "hex digits that decode_manifest has checked",
    "dwd.operations.backup.core.manifest.Manifest.index_entries": "hex digits that decode_manifest has checked",
    "dwd.operations.backup.io.repository.Repository.load": "hex digits that decode_manifest has checked",
    "dwd.operations.backup.io.repository.Repository.marked": "hex digits that a pattern has matched",
    "dwd.operations.backup.io.repository.digest_of": "hex digits that a pattern has matched",
    "dwd.operations.backup.core.public_keys.key_report": "bytes of our own encoder, into text",
    "dwd.operations.backup.source.BackupSource._serve_requests": "sent by our own command, as the daemon's user",
    "dwd.cli.backup_source._SegmentSource.fetch_cut": "a file name from our own daemon",
    "dwd.daemon.recovery.audit_copies.AuditRestorer.add": "rows of a signed backup; the restore reports UNDECODABLE",
    "dwd.daemon.recovery.later_protections._user": "the same",
    "dwd.operations.backup.core.document_rules.parse_key": "replaces bytes that are not UTF-8",
    "dwd.operations.backup.core.selection._without_secret": "rows of the state store, which has checksums",
    "dwd.cli.backup_source._SegmentSource.read": "sent by our own daemon",
    **{
        f"dwd.cli.drills.commands._{command}": "converts a request that was already validated"
        for command in ("report_drill", "run_drill", "run_runbook", "show_history")
    },
    **{
        f"dwd.cli.backup._{command}": "converts a request that was already validated"
        for command in ("fill", "create", "export", "list", "prune", "restore", "verify")
    },
    "dwd.cli.cve._request": "converts a request that was already validated",
    "dwd.security.cve.io.lookups.query_service": "the envelope of advisories_in: tests/security/test_cve.py",
    "dwd.security.posture.io.installation._difference": "decodes only the base64 that it has just encoded",
    "dwd.cli.upgrade._start": "converts a request that was already validated",
    "dwd.cli.upgrade._rollback": "the same",
    "dwd.operations.upgrade.io.builds._describe": "the output of our own script",
    "dwd.monitoring.history.History.since": "columns of our own",
    "dwd.monitoring.slo.core.file_format.decode_history": "tests/unit/monitoring/slo/test_core.py",
    "dwfs.sdk.selection.parse_policy": "reached through the mount options",
    "dwfs.sdk.selection.parse_weights": "reached through the mount options",
    "dwd.monitoring.slo.core.months.parse_month": "one regular expression: tests/unit/monitoring/slo/test_core.py",
} | dict.fromkeys(
    (
        f"dwd.cli.offline._{command}"
        for command in (
            "debug_bundle",
            "fsck",
            "init",
            "join",
            "metrics_certificate",
            "metrics_write",
            "conflict_extract",
        )
    ),
    "converts a request that was already validated",
)


def _ids(decoder: Decoder) -> str:
    return decoder.name


@pytest.mark.parametrize("decoder", DECODERS, ids=_ids)
@settings(max_examples=size(4, 40))
@given(draw=st.randoms(use_true_random=False), measured=st.booleans())
def test_any_input_gives_a_value_or_a_declared_error(decoder: Decoder, draw: Random, measured: bool) -> None:
    """Inputs are random, flipped, truncated, extended, spliced or nested, outside or behind the checksum."""
    attempt(decoder, mangled(draw, decoder.seeds, decoder.inside), measured=measured)


@pytest.mark.parametrize("decoder", DECODERS, ids=_ids)
def test_corpus_inputs_are_handled_correctly(decoder: Decoder) -> None:
    """The corpus has an input for each known outcome, and every input that once caused a failure."""
    for raw in load_corpus(decoder):
        attempt(decoder, raw, measured=True)


def test_the_corpus_is_small_and_has_no_files_of_removed_decoders() -> None:
    assert set(CORPUS.iterdir()) <= {corpus_of(decoder) for decoder in DECODERS}
    assert sum(path.stat().st_size for path in CORPUS.iterdir()) < 1 << 18


@pytest.mark.parametrize("decoder", DECODERS, ids=_ids)
def test_a_decoder_accepts_a_valid_seed(decoder: Decoder) -> None:
    """Otherwise every mangled input would be rejected at its first byte and prove nothing."""
    outcomes = [attempt(decoder, seed, measured=False) for seed in decoder.seeds]
    assert any(outcome.startswith("value") for outcome in outcomes), outcomes


def _readers(package: str) -> Iterator[str]:
    """Yield everything that decodes bytes: tables, and functions and methods, found by name or by their calls."""
    for path in sorted((ROOT / package).rglob("*.py")):
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        tree = ast.parse(path.read_text(encoding="utf-8"))
        for scope, function in _functions(tree):
            if function.name.startswith(_NAMED) or any(map(_is_decoding_call, ast.walk(function))):
                yield ".".join([module, *scope, function.name])
        for node in tree.body:
            if isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(node.value, ast.Call):
                target = node.targets[0] if isinstance(node, ast.Assign) else node.target
                if ast.unparse(node.value.func).rpartition(".")[2] == "Format":
                    yield f"{module}.{ast.unparse(target)}"


def _is_decoding_call(node: ast.AST) -> bool:
    """Ignore decoding by a table, which is tested itself, text that accepts any bytes, and our own encodings."""
    if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in _READS):
        return False
    receiver = ast.unparse(node.func.value)
    takes_any = len(node.args) > 1 or any(keyword.arg == "errors" for keyword in node.keywords)
    is_ours = receiver.rpartition(".")[2].isupper() or ".encode(" in receiver or takes_any
    return node.func.attr != "decode" or not is_ours


def _functions(tree: ast.Module) -> Iterator[tuple[list[str], ast.FunctionDef | ast.AsyncFunctionDef]]:
    for node in tree.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield [], node
        if isinstance(node, ast.ClassDef):
            yield from (
                ([node.name], member)
                for member in node.body
                if isinstance(member, ast.FunctionDef | ast.AsyncFunctionDef)
            )


def test_every_decoder_is_in_the_table_or_exempted() -> None:
    """Each exemption gives a reason, and none is stale or redundant."""
    covered = {name for decoder in DECODERS for name in decoder.covers}
    found = {name for package in ("dwd", "dwfs") for name in _readers(package)}
    assert not (missing := found - covered - _ELSEWHERE.keys()), sorted(missing)
    assert not _ELSEWHERE.keys() - found
    assert not _ELSEWHERE.keys() & covered
