from bkctl.codec.proto import backup_pb2 as _backup_pb2
from bkctl.codec.proto import encryptionpb_pb2 as _encryptionpb_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Metadata(_message.Message):
    __slots__ = ("files", "max_ts", "min_ts", "file_groups", "meta_version")
    FILES_FIELD_NUMBER: _ClassVar[int]
    MAX_TS_FIELD_NUMBER: _ClassVar[int]
    MIN_TS_FIELD_NUMBER: _ClassVar[int]
    FILE_GROUPS_FIELD_NUMBER: _ClassVar[int]
    META_VERSION_FIELD_NUMBER: _ClassVar[int]
    files: _containers.RepeatedCompositeFieldContainer[DataFileInfo]
    max_ts: int
    min_ts: int
    file_groups: _containers.RepeatedCompositeFieldContainer[DataFileGroup]
    meta_version: int
    def __init__(self, files: _Optional[_Iterable[_Union[DataFileInfo, _Mapping]]] = ..., max_ts: _Optional[int] = ..., min_ts: _Optional[int] = ..., file_groups: _Optional[_Iterable[_Union[DataFileGroup, _Mapping]]] = ..., meta_version: _Optional[int] = ...) -> None: ...

class DataFileGroup(_message.Message):
    __slots__ = ("path", "parts", "length")
    PATH_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    LENGTH_FIELD_NUMBER: _ClassVar[int]
    path: str
    parts: _containers.RepeatedCompositeFieldContainer[DataFileInfo]
    length: int
    def __init__(self, path: _Optional[str] = ..., parts: _Optional[_Iterable[_Union[DataFileInfo, _Mapping]]] = ..., length: _Optional[int] = ...) -> None: ...

class DataFileInfo(_message.Message):
    __slots__ = ("sha256", "path", "number_of_entries", "min_ts", "max_ts", "resolved_ts", "start_key", "end_key", "cf", "type", "is_meta", "table_id", "length", "min_start_ts", "range_offset", "range_length", "compression_type", "encryption")
    SHA256_FIELD_NUMBER: _ClassVar[int]
    PATH_FIELD_NUMBER: _ClassVar[int]
    NUMBER_OF_ENTRIES_FIELD_NUMBER: _ClassVar[int]
    MIN_TS_FIELD_NUMBER: _ClassVar[int]
    MAX_TS_FIELD_NUMBER: _ClassVar[int]
    RESOLVED_TS_FIELD_NUMBER: _ClassVar[int]
    START_KEY_FIELD_NUMBER: _ClassVar[int]
    END_KEY_FIELD_NUMBER: _ClassVar[int]
    CF_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    IS_META_FIELD_NUMBER: _ClassVar[int]
    TABLE_ID_FIELD_NUMBER: _ClassVar[int]
    LENGTH_FIELD_NUMBER: _ClassVar[int]
    MIN_START_TS_FIELD_NUMBER: _ClassVar[int]
    RANGE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    RANGE_LENGTH_FIELD_NUMBER: _ClassVar[int]
    COMPRESSION_TYPE_FIELD_NUMBER: _ClassVar[int]
    ENCRYPTION_FIELD_NUMBER: _ClassVar[int]
    sha256: bytes
    path: str
    number_of_entries: int
    min_ts: int
    max_ts: int
    resolved_ts: int
    start_key: bytes
    end_key: bytes
    cf: str
    type: int
    is_meta: bool
    table_id: int
    length: int
    min_start_ts: int
    range_offset: int
    range_length: int
    compression_type: int
    encryption: FileEncryptionInfo
    def __init__(self, sha256: _Optional[bytes] = ..., path: _Optional[str] = ..., number_of_entries: _Optional[int] = ..., min_ts: _Optional[int] = ..., max_ts: _Optional[int] = ..., resolved_ts: _Optional[int] = ..., start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ..., cf: _Optional[str] = ..., type: _Optional[int] = ..., is_meta: _Optional[bool] = ..., table_id: _Optional[int] = ..., length: _Optional[int] = ..., min_start_ts: _Optional[int] = ..., range_offset: _Optional[int] = ..., range_length: _Optional[int] = ..., compression_type: _Optional[int] = ..., encryption: _Optional[_Union[FileEncryptionInfo, _Mapping]] = ...) -> None: ...

class FileEncryptionInfo(_message.Message):
    __slots__ = ("plain_text_data_key", "master_key_based", "method", "iv", "checksum")
    PLAIN_TEXT_DATA_KEY_FIELD_NUMBER: _ClassVar[int]
    MASTER_KEY_BASED_FIELD_NUMBER: _ClassVar[int]
    METHOD_FIELD_NUMBER: _ClassVar[int]
    IV_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    plain_text_data_key: PlainTextDataKey
    master_key_based: MasterKeyBased
    method: _encryptionpb_pb2.EncryptionMethod
    iv: bytes
    checksum: bytes
    def __init__(self, plain_text_data_key: _Optional[_Union[PlainTextDataKey, _Mapping]] = ..., master_key_based: _Optional[_Union[MasterKeyBased, _Mapping]] = ..., method: _Optional[_Union[_encryptionpb_pb2.EncryptionMethod, str]] = ..., iv: _Optional[bytes] = ..., checksum: _Optional[bytes] = ...) -> None: ...

class PlainTextDataKey(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MasterKeyBased(_message.Message):
    __slots__ = ("data_keys",)
    DATA_KEYS_FIELD_NUMBER: _ClassVar[int]
    data_keys: _containers.RepeatedCompositeFieldContainer[_encryptionpb_pb2.EncryptedContent]
    def __init__(self, data_keys: _Optional[_Iterable[_Union[_encryptionpb_pb2.EncryptedContent, _Mapping]]] = ...) -> None: ...

class Migration(_message.Message):
    __slots__ = ("edit_meta", "truncated_to", "compactions", "destruct_prefix", "creator", "version", "ingested_sst_paths")
    EDIT_META_FIELD_NUMBER: _ClassVar[int]
    TRUNCATED_TO_FIELD_NUMBER: _ClassVar[int]
    COMPACTIONS_FIELD_NUMBER: _ClassVar[int]
    DESTRUCT_PREFIX_FIELD_NUMBER: _ClassVar[int]
    CREATOR_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    INGESTED_SST_PATHS_FIELD_NUMBER: _ClassVar[int]
    edit_meta: _containers.RepeatedCompositeFieldContainer[MetaEdit]
    truncated_to: int
    compactions: _containers.RepeatedCompositeFieldContainer[LogFileCompaction]
    destruct_prefix: _containers.RepeatedScalarFieldContainer[str]
    creator: str
    version: int
    ingested_sst_paths: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, edit_meta: _Optional[_Iterable[_Union[MetaEdit, _Mapping]]] = ..., truncated_to: _Optional[int] = ..., compactions: _Optional[_Iterable[_Union[LogFileCompaction, _Mapping]]] = ..., destruct_prefix: _Optional[_Iterable[str]] = ..., creator: _Optional[str] = ..., version: _Optional[int] = ..., ingested_sst_paths: _Optional[_Iterable[str]] = ...) -> None: ...

class MetaEdit(_message.Message):
    __slots__ = ("path", "delete_physical_files", "delete_logical_files", "destruct_self")
    PATH_FIELD_NUMBER: _ClassVar[int]
    DELETE_PHYSICAL_FILES_FIELD_NUMBER: _ClassVar[int]
    DELETE_LOGICAL_FILES_FIELD_NUMBER: _ClassVar[int]
    DESTRUCT_SELF_FIELD_NUMBER: _ClassVar[int]
    path: str
    delete_physical_files: _containers.RepeatedScalarFieldContainer[str]
    delete_logical_files: _containers.RepeatedCompositeFieldContainer[SpansOfFile]
    destruct_self: bool
    def __init__(self, path: _Optional[str] = ..., delete_physical_files: _Optional[_Iterable[str]] = ..., delete_logical_files: _Optional[_Iterable[_Union[SpansOfFile, _Mapping]]] = ..., destruct_self: _Optional[bool] = ...) -> None: ...

class SpansOfFile(_message.Message):
    __slots__ = ("path", "spans", "whole_file_length")
    PATH_FIELD_NUMBER: _ClassVar[int]
    SPANS_FIELD_NUMBER: _ClassVar[int]
    WHOLE_FILE_LENGTH_FIELD_NUMBER: _ClassVar[int]
    path: str
    spans: _containers.RepeatedCompositeFieldContainer[Span]
    whole_file_length: int
    def __init__(self, path: _Optional[str] = ..., spans: _Optional[_Iterable[_Union[Span, _Mapping]]] = ..., whole_file_length: _Optional[int] = ...) -> None: ...

class Span(_message.Message):
    __slots__ = ("offset", "length")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    LENGTH_FIELD_NUMBER: _ClassVar[int]
    offset: int
    length: int
    def __init__(self, offset: _Optional[int] = ..., length: _Optional[int] = ...) -> None: ...

class LogFileCompaction(_message.Message):
    __slots__ = ("compaction_from_ts", "compaction_until_ts", "artifacts", "artifacts_hash", "input_min_ts", "input_max_ts", "generated_cmeta_files_total_size")
    COMPACTION_FROM_TS_FIELD_NUMBER: _ClassVar[int]
    COMPACTION_UNTIL_TS_FIELD_NUMBER: _ClassVar[int]
    ARTIFACTS_FIELD_NUMBER: _ClassVar[int]
    ARTIFACTS_HASH_FIELD_NUMBER: _ClassVar[int]
    INPUT_MIN_TS_FIELD_NUMBER: _ClassVar[int]
    INPUT_MAX_TS_FIELD_NUMBER: _ClassVar[int]
    GENERATED_CMETA_FILES_TOTAL_SIZE_FIELD_NUMBER: _ClassVar[int]
    compaction_from_ts: int
    compaction_until_ts: int
    artifacts: str
    artifacts_hash: int
    input_min_ts: int
    input_max_ts: int
    generated_cmeta_files_total_size: int
    def __init__(self, compaction_from_ts: _Optional[int] = ..., compaction_until_ts: _Optional[int] = ..., artifacts: _Optional[str] = ..., artifacts_hash: _Optional[int] = ..., input_min_ts: _Optional[int] = ..., input_max_ts: _Optional[int] = ..., generated_cmeta_files_total_size: _Optional[int] = ...) -> None: ...

class LogFileSubcompactions(_message.Message):
    __slots__ = ("subcompactions",)
    SUBCOMPACTIONS_FIELD_NUMBER: _ClassVar[int]
    subcompactions: _containers.RepeatedCompositeFieldContainer[LogFileSubcompaction]
    def __init__(self, subcompactions: _Optional[_Iterable[_Union[LogFileSubcompaction, _Mapping]]] = ...) -> None: ...

class LogFileSubcompaction(_message.Message):
    __slots__ = ("meta", "sst_outputs")
    META_FIELD_NUMBER: _ClassVar[int]
    SST_OUTPUTS_FIELD_NUMBER: _ClassVar[int]
    meta: LogFileSubcompactionMeta
    sst_outputs: _containers.RepeatedCompositeFieldContainer[SstFile]
    def __init__(self, meta: _Optional[_Union[LogFileSubcompactionMeta, _Mapping]] = ..., sst_outputs: _Optional[_Iterable[_Union[SstFile, _Mapping]]] = ...) -> None: ...

class LogFileSubcompactionMeta(_message.Message):
    __slots__ = ("cf", "input_max_ts", "input_min_ts", "min_key", "max_key", "table_id", "sources")
    CF_FIELD_NUMBER: _ClassVar[int]
    INPUT_MAX_TS_FIELD_NUMBER: _ClassVar[int]
    INPUT_MIN_TS_FIELD_NUMBER: _ClassVar[int]
    MIN_KEY_FIELD_NUMBER: _ClassVar[int]
    MAX_KEY_FIELD_NUMBER: _ClassVar[int]
    TABLE_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCES_FIELD_NUMBER: _ClassVar[int]
    cf: str
    input_max_ts: int
    input_min_ts: int
    min_key: bytes
    max_key: bytes
    table_id: int
    sources: _containers.RepeatedCompositeFieldContainer[SpansOfFile]
    def __init__(self, cf: _Optional[str] = ..., input_max_ts: _Optional[int] = ..., input_min_ts: _Optional[int] = ..., min_key: _Optional[bytes] = ..., max_key: _Optional[bytes] = ..., table_id: _Optional[int] = ..., sources: _Optional[_Iterable[_Union[SpansOfFile, _Mapping]]] = ...) -> None: ...

class SstFile(_message.Message):
    __slots__ = ("name", "sha256", "size")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    name: str
    sha256: bytes
    size: int
    def __init__(self, name: _Optional[str] = ..., sha256: _Optional[bytes] = ..., size: _Optional[int] = ...) -> None: ...

class IngestedSSTs(_message.Message):
    __slots__ = ("rewritten_tables", "files", "as_if_ts", "files_prefix_hint", "finished", "backup_uuid")
    REWRITTEN_TABLES_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    AS_IF_TS_FIELD_NUMBER: _ClassVar[int]
    FILES_PREFIX_HINT_FIELD_NUMBER: _ClassVar[int]
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    BACKUP_UUID_FIELD_NUMBER: _ClassVar[int]
    rewritten_tables: _containers.RepeatedCompositeFieldContainer[RewrittenTableID]
    files: _containers.RepeatedCompositeFieldContainer[_backup_pb2.File]
    as_if_ts: int
    files_prefix_hint: str
    finished: bool
    backup_uuid: bytes
    def __init__(self, rewritten_tables: _Optional[_Iterable[_Union[RewrittenTableID, _Mapping]]] = ..., files: _Optional[_Iterable[_Union[_backup_pb2.File, _Mapping]]] = ..., as_if_ts: _Optional[int] = ..., files_prefix_hint: _Optional[str] = ..., finished: _Optional[bool] = ..., backup_uuid: _Optional[bytes] = ...) -> None: ...

class RestoreBlocklist(_message.Message):
    __slots__ = ("end_ts", "table_ids", "checksum", "database_ids", "rewrite_ts", "start_ts")
    END_TS_FIELD_NUMBER: _ClassVar[int]
    TABLE_IDS_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    DATABASE_IDS_FIELD_NUMBER: _ClassVar[int]
    REWRITE_TS_FIELD_NUMBER: _ClassVar[int]
    START_TS_FIELD_NUMBER: _ClassVar[int]
    end_ts: int
    table_ids: _containers.RepeatedScalarFieldContainer[int]
    checksum: bytes
    database_ids: _containers.RepeatedScalarFieldContainer[int]
    rewrite_ts: int
    start_ts: int
    def __init__(self, end_ts: _Optional[int] = ..., table_ids: _Optional[_Iterable[int]] = ..., checksum: _Optional[bytes] = ..., database_ids: _Optional[_Iterable[int]] = ..., rewrite_ts: _Optional[int] = ..., start_ts: _Optional[int] = ...) -> None: ...

class RewrittenTableID(_message.Message):
    __slots__ = ("ancestor_upstream", "upstream")
    ANCESTOR_UPSTREAM_FIELD_NUMBER: _ClassVar[int]
    UPSTREAM_FIELD_NUMBER: _ClassVar[int]
    ancestor_upstream: int
    upstream: int
    def __init__(self, ancestor_upstream: _Optional[int] = ..., upstream: _Optional[int] = ...) -> None: ...

class RestoredIds(_message.Message):
    __slots__ = ("databases",)
    class Pair(_message.Message):
        __slots__ = ("restored_id",)
        RESTORED_ID_FIELD_NUMBER: _ClassVar[int]
        restored_id: int
        def __init__(self, restored_id: _Optional[int] = ...) -> None: ...
    class Table(_message.Message):
        __slots__ = ("id", "partitions", "filtered_out")
        ID_FIELD_NUMBER: _ClassVar[int]
        PARTITIONS_FIELD_NUMBER: _ClassVar[int]
        FILTERED_OUT_FIELD_NUMBER: _ClassVar[int]
        id: RestoredIds.Pair
        partitions: _containers.RepeatedCompositeFieldContainer[RestoredIds.Pair]
        filtered_out: bool
        def __init__(self, id: _Optional[_Union[RestoredIds.Pair, _Mapping]] = ..., partitions: _Optional[_Iterable[_Union[RestoredIds.Pair, _Mapping]]] = ..., filtered_out: _Optional[bool] = ...) -> None: ...
    class Database(_message.Message):
        __slots__ = ("name", "tables", "filtered_out")
        NAME_FIELD_NUMBER: _ClassVar[int]
        TABLES_FIELD_NUMBER: _ClassVar[int]
        FILTERED_OUT_FIELD_NUMBER: _ClassVar[int]
        name: bytes
        tables: _containers.RepeatedCompositeFieldContainer[RestoredIds.Table]
        filtered_out: bool
        def __init__(self, name: _Optional[bytes] = ..., tables: _Optional[_Iterable[_Union[RestoredIds.Table, _Mapping]]] = ..., filtered_out: _Optional[bool] = ...) -> None: ...
    DATABASES_FIELD_NUMBER: _ClassVar[int]
    databases: _containers.RepeatedCompositeFieldContainer[RestoredIds.Database]
    def __init__(self, databases: _Optional[_Iterable[_Union[RestoredIds.Database, _Mapping]]] = ...) -> None: ...
