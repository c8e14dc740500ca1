"""Invented OSV advisories for tests."""

from datetime import UTC, datetime, timedelta

CRITICAL = "CVSS:3.1/AV:N/AC:L/PR:N/UI:N/S:U/C:H/I:H/A:H"


def advisory(id_, package, events="introduced=0", versions=(), age_days=0, **fields):
    affected = {"package": {"ecosystem": "PyPI", "name": package}, "versions": list(versions)}
    if events:
        affected["ranges"] = [{"type": "ECOSYSTEM", "events": [dict([one.split("=")]) for one in events.split()]}]
    modified = (datetime.now(UTC) - timedelta(days=age_days)).strftime("%Y-%m-%dT%H:%M:%S.123456789Z")
    return {"id": id_, "modified": modified, "summary": "Planted for a test", "affected": [affected], **fields}
