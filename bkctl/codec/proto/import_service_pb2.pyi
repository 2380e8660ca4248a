from bkctl.codec.proto import errorpb_pb2 as _errorpb_pb2
from bkctl.codec.proto import import_sstpb_pb2 as _import_sstpb_pb2
from bkctl.codec.proto import kvrpcpb_pb2 as _kvrpcpb_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class SwitchMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    Normal: _ClassVar[SwitchMode]
    Import: _ClassVar[SwitchMode]
Normal: SwitchMode
Import: SwitchMode

class SwitchModeRequest(_message.Message):
    __slots__ = ("mode", "ranges")
    MODE_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    mode: SwitchMode
    ranges: _containers.RepeatedCompositeFieldContainer[_import_sstpb_pb2.Range]
    def __init__(self, mode: _Optional[_Union[SwitchMode, str]] = ..., ranges: _Optional[_Iterable[_Union[_import_sstpb_pb2.Range, _Mapping]]] = ...) -> None: ...

class SwitchModeResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class UploadRequest(_message.Message):
    __slots__ = ("meta", "data")
    META_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    meta: _import_sstpb_pb2.SSTMeta
    data: bytes
    def __init__(self, meta: _Optional[_Union[_import_sstpb_pb2.SSTMeta, _Mapping]] = ..., data: _Optional[bytes] = ...) -> None: ...

class UploadResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MultiIngestRequest(_message.Message):
    __slots__ = ("context", "ssts")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    SSTS_FIELD_NUMBER: _ClassVar[int]
    context: _kvrpcpb_pb2.Context
    ssts: _containers.RepeatedCompositeFieldContainer[_import_sstpb_pb2.SSTMeta]
    def __init__(self, context: _Optional[_Union[_kvrpcpb_pb2.Context, _Mapping]] = ..., ssts: _Optional[_Iterable[_Union[_import_sstpb_pb2.SSTMeta, _Mapping]]] = ...) -> None: ...

class IngestResponse(_message.Message):
    __slots__ = ("error",)
    ERROR_FIELD_NUMBER: _ClassVar[int]
    error: _errorpb_pb2.Error
    def __init__(self, error: _Optional[_Union[_errorpb_pb2.Error, _Mapping]] = ...) -> None: ...

class RewriteRule(_message.Message):
    __slots__ = ("old_key_prefix", "new_key_prefix", "new_timestamp")
    OLD_KEY_PREFIX_FIELD_NUMBER: _ClassVar[int]
    NEW_KEY_PREFIX_FIELD_NUMBER: _ClassVar[int]
    NEW_TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    old_key_prefix: bytes
    new_key_prefix: bytes
    new_timestamp: int
    def __init__(self, old_key_prefix: _Optional[bytes] = ..., new_key_prefix: _Optional[bytes] = ..., new_timestamp: _Optional[int] = ...) -> None: ...

class LocalBackend(_message.Message):
    __slots__ = ("path",)
    PATH_FIELD_NUMBER: _ClassVar[int]
    path: str
    def __init__(self, path: _Optional[str] = ...) -> None: ...

class S3Backend(_message.Message):
    __slots__ = ("endpoint", "region", "bucket", "prefix", "storage_class", "access_key", "secret_access_key", "force_path_style", "session_token")
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    REGION_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    STORAGE_CLASS_FIELD_NUMBER: _ClassVar[int]
    ACCESS_KEY_FIELD_NUMBER: _ClassVar[int]
    SECRET_ACCESS_KEY_FIELD_NUMBER: _ClassVar[int]
    FORCE_PATH_STYLE_FIELD_NUMBER: _ClassVar[int]
    SESSION_TOKEN_FIELD_NUMBER: _ClassVar[int]
    endpoint: str
    region: str
    bucket: str
    prefix: str
    storage_class: str
    access_key: str
    secret_access_key: str
    force_path_style: bool
    session_token: str
    def __init__(self, endpoint: _Optional[str] = ..., region: _Optional[str] = ..., bucket: _Optional[str] = ..., prefix: _Optional[str] = ..., storage_class: _Optional[str] = ..., access_key: _Optional[str] = ..., secret_access_key: _Optional[str] = ..., force_path_style: _Optional[bool] = ..., session_token: _Optional[str] = ...) -> None: ...

class GcsBackend(_message.Message):
    __slots__ = ("endpoint", "bucket", "prefix", "credentials_blob")
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    BUCKET_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    CREDENTIALS_BLOB_FIELD_NUMBER: _ClassVar[int]
    endpoint: str
    bucket: str
    prefix: str
    credentials_blob: str
    def __init__(self, endpoint: _Optional[str] = ..., bucket: _Optional[str] = ..., prefix: _Optional[str] = ..., credentials_blob: _Optional[str] = ...) -> None: ...

class StorageBackend(_message.Message):
    __slots__ = ("local", "s3", "gcs")
    LOCAL_FIELD_NUMBER: _ClassVar[int]
    S3_FIELD_NUMBER: _ClassVar[int]
    GCS_FIELD_NUMBER: _ClassVar[int]
    local: LocalBackend
    s3: S3Backend
    gcs: GcsBackend
    def __init__(self, local: _Optional[_Union[LocalBackend, _Mapping]] = ..., s3: _Optional[_Union[S3Backend, _Mapping]] = ..., gcs: _Optional[_Union[GcsBackend, _Mapping]] = ...) -> None: ...

class CipherInfo(_message.Message):
    __slots__ = ("cipher_type", "cipher_key")
    CIPHER_TYPE_FIELD_NUMBER: _ClassVar[int]
    CIPHER_KEY_FIELD_NUMBER: _ClassVar[int]
    cipher_type: int
    cipher_key: bytes
    def __init__(self, cipher_type: _Optional[int] = ..., cipher_key: _Optional[bytes] = ...) -> None: ...

class DownloadRequest(_message.Message):
    __slots__ = ("sst", "name", "rewrite_rule", "storage_backend", "is_raw_kv", "cipher_info", "storage_cache_id", "context")
    SST_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    REWRITE_RULE_FIELD_NUMBER: _ClassVar[int]
    STORAGE_BACKEND_FIELD_NUMBER: _ClassVar[int]
    IS_RAW_KV_FIELD_NUMBER: _ClassVar[int]
    CIPHER_INFO_FIELD_NUMBER: _ClassVar[int]
    STORAGE_CACHE_ID_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    sst: _import_sstpb_pb2.SSTMeta
    name: str
    rewrite_rule: RewriteRule
    storage_backend: StorageBackend
    is_raw_kv: bool
    cipher_info: CipherInfo
    storage_cache_id: str
    context: _kvrpcpb_pb2.Context
    def __init__(self, sst: _Optional[_Union[_import_sstpb_pb2.SSTMeta, _Mapping]] = ..., name: _Optional[str] = ..., rewrite_rule: _Optional[_Union[RewriteRule, _Mapping]] = ..., storage_backend: _Optional[_Union[StorageBackend, _Mapping]] = ..., is_raw_kv: _Optional[bool] = ..., cipher_info: _Optional[_Union[CipherInfo, _Mapping]] = ..., storage_cache_id: _Optional[str] = ..., context: _Optional[_Union[_kvrpcpb_pb2.Context, _Mapping]] = ...) -> None: ...

class DownloadError(_message.Message):
    __slots__ = ("message", "store_error")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    STORE_ERROR_FIELD_NUMBER: _ClassVar[int]
    message: str
    store_error: _errorpb_pb2.Error
    def __init__(self, message: _Optional[str] = ..., store_error: _Optional[_Union[_errorpb_pb2.Error, _Mapping]] = ...) -> None: ...

class DownloadResponse(_message.Message):
    __slots__ = ("range", "is_empty", "error", "crc32", "length")
    RANGE_FIELD_NUMBER: _ClassVar[int]
    IS_EMPTY_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    CRC32_FIELD_NUMBER: _ClassVar[int]
    LENGTH_FIELD_NUMBER: _ClassVar[int]
    range: _import_sstpb_pb2.Range
    is_empty: bool
    error: DownloadError
    crc32: int
    length: int
    def __init__(self, range: _Optional[_Union[_import_sstpb_pb2.Range, _Mapping]] = ..., is_empty: _Optional[bool] = ..., error: _Optional[_Union[DownloadError, _Mapping]] = ..., crc32: _Optional[int] = ..., length: _Optional[int] = ...) -> None: ...
