from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ApiVersion(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    V1: _ClassVar[ApiVersion]
    V1TTL: _ClassVar[ApiVersion]
    V2: _ClassVar[ApiVersion]

class BackupMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SCAN: _ClassVar[BackupMode]
    FILE: _ClassVar[BackupMode]
V1: ApiVersion
V1TTL: ApiVersion
V2: ApiVersion
SCAN: BackupMode
FILE: BackupMode

class BackupMeta(_message.Message):
    __slots__ = ("cluster_id", "cluster_version", "files", "start_version", "end_version", "schemas", "is_raw_kv", "raw_ranges", "ddls", "br_version", "version", "file_index", "schema_index", "raw_range_index", "ddl_indexes", "backup_result", "api_version", "policies", "new_collations_enabled", "is_txn_kv", "mode", "ranges", "backup_size", "backup_schema_version")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    START_VERSION_FIELD_NUMBER: _ClassVar[int]
    END_VERSION_FIELD_NUMBER: _ClassVar[int]
    SCHEMAS_FIELD_NUMBER: _ClassVar[int]
    IS_RAW_KV_FIELD_NUMBER: _ClassVar[int]
    RAW_RANGES_FIELD_NUMBER: _ClassVar[int]
    DDLS_FIELD_NUMBER: _ClassVar[int]
    BR_VERSION_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    FILE_INDEX_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_INDEX_FIELD_NUMBER: _ClassVar[int]
    RAW_RANGE_INDEX_FIELD_NUMBER: _ClassVar[int]
    DDL_INDEXES_FIELD_NUMBER: _ClassVar[int]
    BACKUP_RESULT_FIELD_NUMBER: _ClassVar[int]
    API_VERSION_FIELD_NUMBER: _ClassVar[int]
    POLICIES_FIELD_NUMBER: _ClassVar[int]
    NEW_COLLATIONS_ENABLED_FIELD_NUMBER: _ClassVar[int]
    IS_TXN_KV_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    BACKUP_SIZE_FIELD_NUMBER: _ClassVar[int]
    BACKUP_SCHEMA_VERSION_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    cluster_version: str
    files: _containers.RepeatedCompositeFieldContainer[File]
    start_version: int
    end_version: int
    schemas: _containers.RepeatedCompositeFieldContainer[Schema]
    is_raw_kv: bool
    raw_ranges: _containers.RepeatedCompositeFieldContainer[RawRange]
    ddls: bytes
    br_version: str
    version: int
    file_index: MetaFile
    schema_index: MetaFile
    raw_range_index: MetaFile
    ddl_indexes: MetaFile
    backup_result: str
    api_version: ApiVersion
    policies: _containers.RepeatedCompositeFieldContainer[PlacementPolicy]
    new_collations_enabled: str
    is_txn_kv: bool
    mode: BackupMode
    ranges: _containers.RepeatedCompositeFieldContainer[BackupRange]
    backup_size: int
    backup_schema_version: int
    def __init__(self, cluster_id: _Optional[int] = ..., cluster_version: _Optional[str] = ..., files: _Optional[_Iterable[_Union[File, _Mapping]]] = ..., start_version: _Optional[int] = ..., end_version: _Optional[int] = ..., schemas: _Optional[_Iterable[_Union[Schema, _Mapping]]] = ..., is_raw_kv: _Optional[bool] = ..., raw_ranges: _Optional[_Iterable[_Union[RawRange, _Mapping]]] = ..., ddls: _Optional[bytes] = ..., br_version: _Optional[str] = ..., version: _Optional[int] = ..., file_index: _Optional[_Union[MetaFile, _Mapping]] = ..., schema_index: _Optional[_Union[MetaFile, _Mapping]] = ..., raw_range_index: _Optional[_Union[MetaFile, _Mapping]] = ..., ddl_indexes: _Optional[_Union[MetaFile, _Mapping]] = ..., backup_result: _Optional[str] = ..., api_version: _Optional[_Union[ApiVersion, str]] = ..., policies: _Optional[_Iterable[_Union[PlacementPolicy, _Mapping]]] = ..., new_collations_enabled: _Optional[str] = ..., is_txn_kv: _Optional[bool] = ..., mode: _Optional[_Union[BackupMode, str]] = ..., ranges: _Optional[_Iterable[_Union[BackupRange, _Mapping]]] = ..., backup_size: _Optional[int] = ..., backup_schema_version: _Optional[int] = ...) -> None: ...

class BackupRange(_message.Message):
    __slots__ = ("start_key", "end_key", "files")
    START_KEY_FIELD_NUMBER: _ClassVar[int]
    END_KEY_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    start_key: bytes
    end_key: bytes
    files: _containers.RepeatedCompositeFieldContainer[File]
    def __init__(self, start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ..., files: _Optional[_Iterable[_Union[File, _Mapping]]] = ...) -> None: ...

class File(_message.Message):
    __slots__ = ("name", "sha256", "start_key", "end_key", "start_version", "end_version", "crc64xor", "total_kvs", "total_bytes", "cf", "size", "cipher_iv", "content", "chunk_tags")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    START_KEY_FIELD_NUMBER: _ClassVar[int]
    END_KEY_FIELD_NUMBER: _ClassVar[int]
    START_VERSION_FIELD_NUMBER: _ClassVar[int]
    END_VERSION_FIELD_NUMBER: _ClassVar[int]
    CRC64XOR_FIELD_NUMBER: _ClassVar[int]
    TOTAL_KVS_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    CF_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    CIPHER_IV_FIELD_NUMBER: _ClassVar[int]
    CONTENT_FIELD_NUMBER: _ClassVar[int]
    CHUNK_TAGS_FIELD_NUMBER: _ClassVar[int]
    name: str
    sha256: bytes
    start_key: bytes
    end_key: bytes
    start_version: int
    end_version: int
    crc64xor: int
    total_kvs: int
    total_bytes: int
    cf: str
    size: int
    cipher_iv: bytes
    content: bytes
    chunk_tags: bytes
    def __init__(self, name: _Optional[str] = ..., sha256: _Optional[bytes] = ..., start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ..., start_version: _Optional[int] = ..., end_version: _Optional[int] = ..., crc64xor: _Optional[int] = ..., total_kvs: _Optional[int] = ..., total_bytes: _Optional[int] = ..., cf: _Optional[str] = ..., size: _Optional[int] = ..., cipher_iv: _Optional[bytes] = ..., content: _Optional[bytes] = ..., chunk_tags: _Optional[bytes] = ...) -> None: ...

class PlacementPolicy(_message.Message):
    __slots__ = ("info",)
    INFO_FIELD_NUMBER: _ClassVar[int]
    info: bytes
    def __init__(self, info: _Optional[bytes] = ...) -> None: ...

class RawRange(_message.Message):
    __slots__ = ("start_key", "end_key", "cf")
    START_KEY_FIELD_NUMBER: _ClassVar[int]
    END_KEY_FIELD_NUMBER: _ClassVar[int]
    CF_FIELD_NUMBER: _ClassVar[int]
    start_key: bytes
    end_key: bytes
    cf: str
    def __init__(self, start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ..., cf: _Optional[str] = ...) -> None: ...

class MetaFile(_message.Message):
    __slots__ = ("meta_files", "data_files", "schemas", "raw_ranges", "ddls", "backup_ranges")
    META_FILES_FIELD_NUMBER: _ClassVar[int]
    DATA_FILES_FIELD_NUMBER: _ClassVar[int]
    SCHEMAS_FIELD_NUMBER: _ClassVar[int]
    RAW_RANGES_FIELD_NUMBER: _ClassVar[int]
    DDLS_FIELD_NUMBER: _ClassVar[int]
    BACKUP_RANGES_FIELD_NUMBER: _ClassVar[int]
    meta_files: _containers.RepeatedCompositeFieldContainer[File]
    data_files: _containers.RepeatedCompositeFieldContainer[File]
    schemas: _containers.RepeatedCompositeFieldContainer[Schema]
    raw_ranges: _containers.RepeatedCompositeFieldContainer[RawRange]
    ddls: _containers.RepeatedScalarFieldContainer[bytes]
    backup_ranges: _containers.RepeatedCompositeFieldContainer[BackupRange]
    def __init__(self, meta_files: _Optional[_Iterable[_Union[File, _Mapping]]] = ..., data_files: _Optional[_Iterable[_Union[File, _Mapping]]] = ..., schemas: _Optional[_Iterable[_Union[Schema, _Mapping]]] = ..., raw_ranges: _Optional[_Iterable[_Union[RawRange, _Mapping]]] = ..., ddls: _Optional[_Iterable[bytes]] = ..., backup_ranges: _Optional[_Iterable[_Union[BackupRange, _Mapping]]] = ...) -> None: ...

class Schema(_message.Message):
    __slots__ = ("db", "table", "crc64xor", "total_kvs", "total_bytes", "stats", "stats_index")
    DB_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    CRC64XOR_FIELD_NUMBER: _ClassVar[int]
    TOTAL_KVS_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    STATS_FIELD_NUMBER: _ClassVar[int]
    STATS_INDEX_FIELD_NUMBER: _ClassVar[int]
    db: bytes
    table: bytes
    crc64xor: int
    total_kvs: int
    total_bytes: int
    stats: bytes
    stats_index: _containers.RepeatedCompositeFieldContainer[StatsFileIndex]
    def __init__(self, db: _Optional[bytes] = ..., table: _Optional[bytes] = ..., crc64xor: _Optional[int] = ..., total_kvs: _Optional[int] = ..., total_bytes: _Optional[int] = ..., stats: _Optional[bytes] = ..., stats_index: _Optional[_Iterable[_Union[StatsFileIndex, _Mapping]]] = ...) -> None: ...

class StatsFileIndex(_message.Message):
    __slots__ = ("name", "sha256", "size_enc", "size_ori", "cipher_iv", "inline_data")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    SIZE_ENC_FIELD_NUMBER: _ClassVar[int]
    SIZE_ORI_FIELD_NUMBER: _ClassVar[int]
    CIPHER_IV_FIELD_NUMBER: _ClassVar[int]
    INLINE_DATA_FIELD_NUMBER: _ClassVar[int]
    name: str
    sha256: bytes
    size_enc: int
    size_ori: int
    cipher_iv: bytes
    inline_data: bytes
    def __init__(self, name: _Optional[str] = ..., sha256: _Optional[bytes] = ..., size_enc: _Optional[int] = ..., size_ori: _Optional[int] = ..., cipher_iv: _Optional[bytes] = ..., inline_data: _Optional[bytes] = ...) -> None: ...
