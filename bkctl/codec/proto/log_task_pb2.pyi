from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class StreamBackupTaskInfo(_message.Message):
    __slots__ = ("storage", "start_ts", "security_config")
    STORAGE_FIELD_NUMBER: _ClassVar[int]
    START_TS_FIELD_NUMBER: _ClassVar[int]
    SECURITY_CONFIG_FIELD_NUMBER: _ClassVar[int]
    storage: StorageBackend
    start_ts: int
    security_config: SecurityConfig
    def __init__(self, storage: _Optional[_Union[StorageBackend, _Mapping]] = ..., start_ts: _Optional[int] = ..., security_config: _Optional[_Union[SecurityConfig, _Mapping]] = ...) -> None: ...

class Secret(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SecurityConfig(_message.Message):
    __slots__ = ("plaintext_data_key", "master_key_config")
    PLAINTEXT_DATA_KEY_FIELD_NUMBER: _ClassVar[int]
    MASTER_KEY_CONFIG_FIELD_NUMBER: _ClassVar[int]
    plaintext_data_key: Secret
    master_key_config: Secret
    def __init__(self, plaintext_data_key: _Optional[_Union[Secret, _Mapping]] = ..., master_key_config: _Optional[_Union[Secret, _Mapping]] = ...) -> None: ...

class StorageBackend(_message.Message):
    __slots__ = ("local", "s3", "gcs", "azblob")
    LOCAL_FIELD_NUMBER: _ClassVar[int]
    S3_FIELD_NUMBER: _ClassVar[int]
    GCS_FIELD_NUMBER: _ClassVar[int]
    AZBLOB_FIELD_NUMBER: _ClassVar[int]
    local: Local
    s3: S3
    gcs: Gcs
    azblob: Azure
    def __init__(self, local: _Optional[_Union[Local, _Mapping]] = ..., s3: _Optional[_Union[S3, _Mapping]] = ..., gcs: _Optional[_Union[Gcs, _Mapping]] = ..., azblob: _Optional[_Union[Azure, _Mapping]] = ...) -> None: ...

class Local(_message.Message):
    __slots__ = ("path",)
    PATH_FIELD_NUMBER: _ClassVar[int]
    path: str
    def __init__(self, path: _Optional[str] = ...) -> None: ...

class S3(_message.Message):
    __slots__ = ("endpoint", "region", "bucket", "prefix", "storage_class", "sse", "acl", "sse_kms_key_id")
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    REGION_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    STORAGE_CLASS_FIELD_NUMBER: _ClassVar[int]
    SSE_FIELD_NUMBER: _ClassVar[int]
    ACL_FIELD_NUMBER: _ClassVar[int]
    SSE_KMS_KEY_ID_FIELD_NUMBER: _ClassVar[int]
    endpoint: str
    region: str
    bucket: str
    prefix: str
    storage_class: str
    sse: str
    acl: str
    sse_kms_key_id: str
    def __init__(self, endpoint: _Optional[str] = ..., region: _Optional[str] = ..., bucket: _Optional[str] = ..., prefix: _Optional[str] = ..., storage_class: _Optional[str] = ..., sse: _Optional[str] = ..., acl: _Optional[str] = ..., sse_kms_key_id: _Optional[str] = ...) -> None: ...

class Gcs(_message.Message):
    __slots__ = ("endpoint", "bucket", "prefix", "storage_class", "predefined_acl")
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    STORAGE_CLASS_FIELD_NUMBER: _ClassVar[int]
    PREDEFINED_ACL_FIELD_NUMBER: _ClassVar[int]
    endpoint: str
    bucket: str
    prefix: str
    storage_class: str
    predefined_acl: str
    def __init__(self, endpoint: _Optional[str] = ..., bucket: _Optional[str] = ..., prefix: _Optional[str] = ..., storage_class: _Optional[str] = ..., predefined_acl: _Optional[str] = ...) -> None: ...

class Azure(_message.Message):
    __slots__ = ("endpoint", "bucket", "prefix", "access_tier", "account_name", "encryption_scope", "encryption_key")
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    ACCESS_TIER_FIELD_NUMBER: _ClassVar[int]
    ACCOUNT_NAME_FIELD_NUMBER: _ClassVar[int]
    ENCRYPTION_SCOPE_FIELD_NUMBER: _ClassVar[int]
    ENCRYPTION_KEY_FIELD_NUMBER: _ClassVar[int]
    endpoint: str
    bucket: str
    prefix: str
    access_tier: str
    account_name: str
    encryption_scope: str
    encryption_key: Secret
    def __init__(self, endpoint: _Optional[str] = ..., bucket: _Optional[str] = ..., prefix: _Optional[str] = ..., access_tier: _Optional[str] = ..., account_name: _Optional[str] = ..., encryption_scope: _Optional[str] = ..., encryption_key: _Optional[_Union[Secret, _Mapping]] = ...) -> None: ...
