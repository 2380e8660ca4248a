from bkctl.codec.proto import backup_pb2 as _backup_pb2
from bkctl.codec.proto import errorpb_pb2 as _errorpb_pb2
from bkctl.codec.proto import kvrpcpb_pb2 as _kvrpcpb_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Noop(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StorageBackend(_message.Message):
    __slots__ = ("noop",)
    NOOP_FIELD_NUMBER: _ClassVar[int]
    noop: Noop
    def __init__(self, noop: _Optional[_Union[Noop, _Mapping]] = ...) -> None: ...

class BackupRequest(_message.Message):
    __slots__ = ("cluster_id", "start_key", "end_key", "start_version", "end_version", "storage_backend", "sub_ranges")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    START_KEY_FIELD_NUMBER: _ClassVar[int]
    END_KEY_FIELD_NUMBER: _ClassVar[int]
    START_VERSION_FIELD_NUMBER: _ClassVar[int]
    END_VERSION_FIELD_NUMBER: _ClassVar[int]
    STORAGE_BACKEND_FIELD_NUMBER: _ClassVar[int]
    SUB_RANGES_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    start_key: bytes
    end_key: bytes
    start_version: int
    end_version: int
    storage_backend: StorageBackend
    sub_ranges: _containers.RepeatedCompositeFieldContainer[_kvrpcpb_pb2.KeyRange]
    def __init__(self, cluster_id: _Optional[int] = ..., start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ..., start_version: _Optional[int] = ..., end_version: _Optional[int] = ..., storage_backend: _Optional[_Union[StorageBackend, _Mapping]] = ..., sub_ranges: _Optional[_Iterable[_Union[_kvrpcpb_pb2.KeyRange, _Mapping]]] = ...) -> None: ...

class Error(_message.Message):
    __slots__ = ("msg", "kv_error", "region_error")
    MSG_FIELD_NUMBER: _ClassVar[int]
    KV_ERROR_FIELD_NUMBER: _ClassVar[int]
    REGION_ERROR_FIELD_NUMBER: _ClassVar[int]
    msg: str
    kv_error: _kvrpcpb_pb2.KeyError
    region_error: _errorpb_pb2.Error
    def __init__(self, msg: _Optional[str] = ..., kv_error: _Optional[_Union[_kvrpcpb_pb2.KeyError, _Mapping]] = ..., region_error: _Optional[_Union[_errorpb_pb2.Error, _Mapping]] = ...) -> None: ...

class BackupResponse(_message.Message):
    __slots__ = ("error", "start_key", "end_key", "files")
    ERROR_FIELD_NUMBER: _ClassVar[int]
    START_KEY_FIELD_NUMBER: _ClassVar[int]
    END_KEY_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    error: Error
    start_key: bytes
    end_key: bytes
    files: _containers.RepeatedCompositeFieldContainer[_backup_pb2.File]
    def __init__(self, error: _Optional[_Union[Error, _Mapping]] = ..., start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ..., files: _Optional[_Iterable[_Union[_backup_pb2.File, _Mapping]]] = ...) -> None: ...
