"""Credential providers that fail, and profiles of `aws login`, against a mock server."""

import hashlib
import json
import sys
import traceback
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from botocore.crt.auth import CrtSigV4Auth
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from dwd.system.net import s3
from dwd.system.net.s3 import S3Bucket, S3Unavailable
from tests.external.s3_operations import OPERATIONS
from tests.harness.s3_proxy import Reply
from tests.harness.s3_server import SECRET, USER
from tests.mount.volume import run


@pytest.fixture
def profile(mock_server, tmp_path, monkeypatch):
    """A function that makes the given settings the only source of credentials."""
    monkeypatch.setattr(s3, "_ATTEMPTS", 1)
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_LOGIN_CACHE_DIRECTORY", str(tmp_path))
    return lambda *lines: (tmp_path / "config").write_text("\n".join(("[default]", "region = us-east-1", *lines)))


def after(seconds):
    return (datetime.now(UTC) + timedelta(seconds=seconds)).isoformat()


def process_output(expiration):
    return json.dumps({"Version": 1, "AccessKeyId": USER, "SecretAccessKey": SECRET, "Expiration": expiration})


def outage(action, *arguments):
    with pytest.raises(S3Unavailable, match="credential provider failed") as raised:
        action(*arguments)
    assert SECRET not in "".join(traceback.format_exception(raised.value))
    return str(raised.value)


@pytest.mark.parametrize(
    ("output", "cause"),
    [
        (process_output("2020-01-01T00:00:00Z"), "have expired"),
        (process_output(SECRET), "check the AWS profile"),
        (SECRET, "JSONDecodeError"),
        ("[]", "AttributeError"),
        ("{}", "CredentialRetrievalError"),
    ],
    ids=["expired", "invalid time", "not JSON", "not an object", "no version"],
)
def test_a_failed_refresh_is_an_outage_that_ends_with_new_credentials(profile, tmp_path, output, cause):
    profile(f"credential_process = cat {tmp_path}/output")
    (tmp_path / "output").write_text(process_output(after(-1)))
    with closing(S3Bucket("bucket")) as bucket:
        (tmp_path / "output").write_text(output)
        for operation in OPERATIONS.values():
            assert cause in outage(operation, bucket)
        (tmp_path / "output").write_text(process_output(after(3600)))
        assert bucket.create("key", b"x")


@pytest.mark.parametrize(
    ("setting", "cause"),
    [
        ("credential_process = /nonexistent/program", "/nonexistent/program: No such file"),
        (f"credential_process = echo {SECRET}", "JSONDecodeError"),
        ("login_session = absent", "run `aws login`"),
    ],
)
def test_a_provider_that_fails_at_first_use_is_an_outage(profile, setting, cause):
    profile(setting)
    assert cause in outage(S3Bucket, "bucket")


def test_a_token_service_error_is_not_reported_as_a_bucket_error(mock_server, profile, tmp_path):
    (tmp_path / "token").write_text(SECRET)
    profile("role_arn = arn:aws:iam::123456789012:role/dummy", f"web_identity_token_file = {tmp_path}/token")
    details = f"<Code>ExpiredTokenException</Code><Message>{SECRET}</Message>"
    error = f"<ErrorResponse><Error>{details}</Error></ErrorResponse>"
    mock_server.fault = lambda _: Reply(400, error.encode())
    with closing(S3Bucket("bucket")) as bucket:
        assert "AssumeRoleWithWebIdentity was answered with 'ExpiredTokenException'" in outage(bucket.put, "key", b"")


def test_a_login_profile_works_in_a_new_process(store, profile, tmp_path):
    key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    access = {"accessKeyId": USER, "secretAccessKey": SECRET, "sessionToken": "dummy", "accountId": "123456789012"}
    token = {"accessToken": access | {"expiresAt": after(3600)}, "refreshToken": "dummy", "clientId": "dummy"}
    (tmp_path / f"{hashlib.sha256(b'dummy').hexdigest()}.json").write_text(
        json.dumps(token | {"dpopKey": key.decode()})
    )
    profile("login_session = dummy")
    run(sys.executable, "-c", "from dwd.system.net.s3 import S3Bucket; S3Bucket('bucket').put('key', b'x')")
    assert store.objects == {"key": b"x"}


def test_uploads_are_not_signed_by_the_slower_native_signer(store, monkeypatch):
    monkeypatch.delattr(CrtSigV4Auth, "add_auth")
    with closing(S3Bucket("bucket")) as bucket:
        bucket.put("key", b"x")
    assert store.objects == {"key": b"x"}
