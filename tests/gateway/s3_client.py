"""An S3 client and a bucket on a test gateway."""

import urllib.parse

import pytest
from botocore.exceptions import ClientError

MIB = 1 << 20


@pytest.fixture(scope="module")
def s3(site):
    return site.gateway.s3(site.alice)


@pytest.fixture
def bucket(home_dir):
    return home_dir.name


def code_of(action, **arguments):
    with pytest.raises(ClientError) as caught:
        action(**arguments)
    return caught.value.response["Error"]["Code"]


def read(s3, bucket, key, **arguments):
    return s3.get_object(Bucket=bucket, Key=key, **arguments)["Body"].read()


def listed(s3, bucket, operation="list_objects_v2", size=1000, **arguments):
    found = []
    for page in s3.get_paginator(operation).paginate(Bucket=bucket, PaginationConfig={"PageSize": size}, **arguments):
        names = [entry["Key"] for entry in page.get("Contents", [])]
        assert names == sorted(names, key=str.encode)
        found += sorted(names + [entry["Prefix"] for entry in page.get("CommonPrefixes", [])], key=str.encode)
    return found


def fetch(site, url, method="GET", body=None, headers=None):
    parts = urllib.parse.urlsplit(url)
    return site.gateway.request(None, method, f"{parts.path}?{parts.query}", body, headers, port=parts.port)


def upload_in_parts(s3, bucket, key, bodies, **arguments):
    where = {"Bucket": bucket, "Key": key}
    where["UploadId"] = s3.create_multipart_upload(**where, **arguments)["UploadId"]
    parts = [
        {"PartNumber": number, "ETag": s3.upload_part(**where, PartNumber=number, Body=body)["ETag"]}
        for number, body in enumerate(bodies, 1)
    ]
    return s3.complete_multipart_upload(**where, MultipartUpload={"Parts": parts})
