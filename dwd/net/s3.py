"""A blocking client for one S3 bucket, configured by the standard AWS environment variables and profiles.

It may be used from several threads. Errors never include credentials or request headers.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Final, NamedTuple

from dwd.model.errors import BadConfig, Fault, NoSpace, NotFound, NotPermitted

_CONNECT_S: Final = 5
_READ_S: Final = 30
_ATTEMPTS: Final = 3
_CONNECTIONS: Final = 16
_DELETES_MAX: Final = 1000  # per request; the limit of S3
_FORBIDDEN: Final = 403
_FULL: Final = frozenset(
    {"XMinioStorageFull", "XMinioAdminBucketQuotaExceeded", "QuotaExceeded", "InsufficientStorage"}
)


class S3Object(NamedTuple):
    """One entry of a listing."""

    key: str
    size: int
    modified: float  # by the server's clock, in seconds since 1970


class S3Bucket:
    """A bucket. Every method may raise BadConfig, NotFound (the bucket), NotPermitted, NoSpace or Fault."""

    def __init__(self, name: str) -> None:
        import botocore.config  # noqa: PLC0415 - botocore takes longer to import than most commands take to run
        import botocore.session  # noqa: PLC0415

        self._name = name
        config = botocore.config.Config(
            connect_timeout=_CONNECT_S,
            read_timeout=_READ_S,
            retries={"mode": "standard", "total_max_attempts": _ATTEMPTS},
            max_pool_connections=_CONNECTIONS,
            request_checksum_calculation="when_required",  # many compatible servers reject trailing checksums
            response_checksum_validation="when_required",
        )
        with self._errors(""):
            try:
                self._client = botocore.session.Session().create_client("s3", config=config)
            except ValueError as error:
                raise BadConfig(f"s3://{name}: the endpoint URL or region is invalid") from error

    def close(self) -> None:
        """Close the connections."""
        self._client.close()

    def put(self, key: str, content: bytes) -> None:
        """Store an object atomically and durably."""
        with self._errors(key):
            self._client.put_object(Bucket=self._name, Key=key, Body=content)

    def create(self, key: str, content: bytes) -> bool:
        """Store an object unless the key exists, and return whether it was stored."""
        with self._errors(key):
            try:
                self._client.put_object(Bucket=self._name, Key=key, Body=content, IfNoneMatch="*")
            except self._client.exceptions.ClientError as error:
                if error.response.get("Error", {}).get("Code") != "PreconditionFailed":
                    raise
                return False
        return True

    def move(self, source: str, target: str) -> bool:
        """Copy an object on the server and delete the original. Return False if it does not exist."""
        with self._errors(source):
            try:
                self._client.copy_object(
                    Bucket=self._name, Key=target, CopySource={"Bucket": self._name, "Key": source}
                )
            except self._client.exceptions.NoSuchKey:
                return False
        self.delete([source])
        return True

    def get(self, key: str, limit: int, start: int = 0) -> bytes | None:
        """Return at most `limit` bytes of an object from `start`, or None if it does not exist."""
        from botocore.exceptions import HTTPClientError, IncompleteReadError  # noqa: PLC0415 - see __init__

        attempts = _ATTEMPTS
        with self._errors(key):
            while True:
                try:
                    span = {"Range": f"bytes={start}-{start + limit - 1}"} if start else {}
                    body = self._client.get_object(Bucket=self._name, Key=key, **span)["Body"]
                except self._client.exceptions.NoSuchKey:
                    return None
                try:
                    with closing(body):
                        parts: list[bytes] = []
                        while limit > sum(map(len, parts)) and (part := body.read(limit - sum(map(len, parts)))):
                            parts.append(part)
                        return b"".join(parts)
                except (HTTPClientError, IncompleteReadError):  # botocore does not retry once the body has begun
                    attempts -= 1
                    if not attempts:
                        raise

    def delete(self, keys: Sequence[str]) -> None:
        """Delete objects. Missing ones are ignored."""
        for first in range(0, len(keys), _DELETES_MAX):
            batch = keys[first : first + _DELETES_MAX]
            with self._errors(batch[0]):
                if len(batch) == 1 or not self._delete_at_once(batch):
                    for key in batch:
                        self._client.delete_object(Bucket=self._name, Key=key)

    def _delete_at_once(self, keys: Sequence[str]) -> bool:
        """Try one request for all keys. Servers differ in the checksums that they accept for it."""
        try:
            objects = {"Objects": [{"Key": key} for key in keys], "Quiet": True}
            return not self._client.delete_objects(Bucket=self._name, Delete=objects).get("Errors")
        except self._client.exceptions.ClientError:
            return False

    def list(self, prefix: str) -> Iterator[S3Object]:
        """Yield all objects with a prefix. A listing that the server cannot complete is a Fault."""
        position: dict[str, str] = {}
        while True:
            with self._errors(prefix):
                page = self._client.list_objects_v2(Bucket=self._name, Prefix=prefix, **position)
            for one in page.get("Contents", ()):
                yield S3Object(one["Key"], one["Size"], one["LastModified"].timestamp())
            if page.get("IsTruncated") is False:
                return
            token = page.get("NextContinuationToken")
            if not token or token == position.get("ContinuationToken"):
                raise Fault(f"s3://{self._name}/{prefix}: the server returned an incomplete listing")
            position = {"ContinuationToken": token}

    @contextmanager
    def _errors(self, key: str) -> Iterator[None]:
        from botocore import exceptions  # noqa: PLC0415 - see __init__

        url = f"s3://{self._name}/{key}"
        try:
            yield
        except exceptions.ClientError as error:
            details = error.response.get("Error", {})
            code, message = details.get("Code", ""), details.get("Message", "")
            if code == "NoSuchBucket":
                raise NotFound(f"s3://{self._name}: the bucket does not exist; create it first") from error
            if code in _FULL:
                raise NoSpace(f"{url}: the bucket is full ({code})") from error
            if error.response.get("ResponseMetadata", {}).get("HTTPStatusCode") == _FORBIDDEN:
                raise NotPermitted(f"{url}: the server refused access ({code}); check the AWS credentials") from error
            raise Fault(f"{url}: {message} ({code})") from error
        except (exceptions.NoCredentialsError, exceptions.PartialCredentialsError) as error:
            raise BadConfig(
                f"{url}: no AWS credentials were found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
            ) from error
        except (exceptions.ProfileNotFound, exceptions.ConfigParseError, exceptions.ParamValidationError) as error:
            raise BadConfig(f"{url}: {error}") from error
        except exceptions.BotoCoreError as error:
            # The text of an unclassified client error can quote a request header.
            cause = "the request is invalid" if type(error) is exceptions.HTTPClientError else error
            raise Fault(f"{url}: {cause}") from error
