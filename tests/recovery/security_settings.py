"""Setting up and reading the security settings that a restore keeps."""

import os

from dwd.cli.admin_client import open_admin
from dwd.wire.admin.protocol import Failed
from dwd.wire.admin.users import CREDENTIAL_LOOKUP, CredentialRequest


def accepts(node, token):
    with open_admin(node.data) as connection:
        return not isinstance(connection.call(CREDENTIAL_LOOKUP, CredentialRequest(token=token), print), Failed)


def new_key(path):
    path.write_bytes(os.urandom(32))
    return f"--key-file={path}"


def profiles(node):
    return {row["profile"] for row in node.request("compliance status", check=False)["profiles"] if row["enabled"]}
