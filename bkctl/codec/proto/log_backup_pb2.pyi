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
    __slots__ = ("sha256", "path", "number_of_entries", "min_ts", "max_ts", "start_key", "end_key", "cf", "type", "is_meta", "table_id", "length", "min_start_ts", "range_offset", "range_length", "compression_type", "encryption")
    SHA256_FIELD_NUMBER: _ClassVar[int]
    PATH_FIELD_NUMBER: _ClassVar[int]
    NUMBER_OF_ENTRIES_FIELD_NUMBER: _ClassVar[int]
    MIN_TS_FIELD_NUMBER: _ClassVar[int]
    MAX_TS_FIELD_NUMBER: _ClassVar[int]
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
    def __init__(self, sha256: _Optional[bytes] = ..., path: _Optional[str] = ..., number_of_entries: _Optional[int] = ..., min_ts: _Optional[int] = ..., max_ts: _Optional[int] = ..., start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ..., cf: _Optional[str] = ..., type: _Optional[int] = ..., is_meta: bool = ..., table_id: _Optional[int] = ..., length: _Optional[int] = ..., min_start_ts: _Optional[int] = ..., range_offset: _Optional[int] = ..., range_length: _Optional[int] = ..., compression_type: _Optional[int] = ..., encryption: _Optional[_Union[FileEncryptionInfo, _Mapping]] = ...) -> None: ...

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
    __slots__ = ("edit_meta", "truncated_to", "compactions", "destruct_prefix", "version", "ingested_sst_paths")
    EDIT_META_FIELD_NUMBER: _ClassVar[int]
    TRUNCATED_TO_FIELD_NUMBER: _ClassVar[int]
    COMPACTIONS_FIELD_NUMBER: _ClassVar[int]
    DESTRUCT_PREFIX_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    INGESTED_SST_PATHS_FIELD_NUMBER: _ClassVar[int]
    edit_meta: _containers.RepeatedScalarFieldContainer[bytes]
    truncated_to: int
    compactions: _containers.RepeatedScalarFieldContainer[bytes]
    destruct_prefix: _containers.RepeatedScalarFieldContainer[bytes]
    version: int
    ingested_sst_paths: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, edit_meta: _Optional[_Iterable[bytes]] = ..., truncated_to: _Optional[int] = ..., compactions: _Optional[_Iterable[bytes]] = ..., destruct_prefix: _Optional[_Iterable[bytes]] = ..., version: _Optional[int] = ..., ingested_sst_paths: _Optional[_Iterable[bytes]] = ...) -> None: ...
