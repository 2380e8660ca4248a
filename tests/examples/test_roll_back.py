"""A rolled back object keeps its KMS key and its storage class."""

from datetime import UTC, datetime
from unittest.mock import Mock

from examples.policies.s3_roll_back import roll_back


def test_the_copy_has_the_settings_of_its_version():
    client, time = Mock(), datetime(2026, 1, 1, tzinfo=UTC)
    version = {"Key": "p/a", "LastModified": time, "ETag": "e", "IsLatest": False, "VersionId": "1"}
    client.get_paginator().paginate.return_value = [{"Versions": [version]}]
    kept = {"StorageClass": "STANDARD_IA", "ServerSideEncryption": "aws:kms", "SSEKMSKeyId": "k"}
    client.head_object.return_value = kept | {"ETag": "e"}
    roll_back(client, "b", "p/", time)
    source = {"Bucket": "b", "Key": "p/a", "VersionId": "1"}
    client.copy_object.assert_called_once_with(Bucket="b", Key="p/a", CopySource=source, **kept)
