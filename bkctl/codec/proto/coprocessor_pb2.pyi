from bkctl.codec.proto import errorpb_pb2 as _errorpb_pb2
from bkctl.codec.proto import kvrpcpb_pb2 as _kvrpcpb_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class KeyRange(_message.Message):
    __slots__ = ("start", "end")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ...) -> None: ...

class Request(_message.Message):
    __slots__ = ("context", "tp", "data", "ranges", "start_ts")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    TP_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    START_TS_FIELD_NUMBER: _ClassVar[int]
    context: _kvrpcpb_pb2.Context
    tp: int
    data: bytes
    ranges: _containers.RepeatedCompositeFieldContainer[KeyRange]
    start_ts: int
    def __init__(self, context: _Optional[_Union[_kvrpcpb_pb2.Context, _Mapping]] = ..., tp: _Optional[int] = ..., data: _Optional[bytes] = ..., ranges: _Optional[_Iterable[_Union[KeyRange, _Mapping]]] = ..., start_ts: _Optional[int] = ...) -> None: ...

class Response(_message.Message):
    __slots__ = ("data", "region_error", "locked", "other_error", "exec_details", "exec_details_v2")
    DATA_FIELD_NUMBER: _ClassVar[int]
    REGION_ERROR_FIELD_NUMBER: _ClassVar[int]
    LOCKED_FIELD_NUMBER: _ClassVar[int]
    OTHER_ERROR_FIELD_NUMBER: _ClassVar[int]
    EXEC_DETAILS_FIELD_NUMBER: _ClassVar[int]
    EXEC_DETAILS_V2_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    region_error: _errorpb_pb2.Error
    locked: _kvrpcpb_pb2.LockInfo
    other_error: str
    exec_details: ExecDetails
    exec_details_v2: ExecDetailsV2
    def __init__(self, data: _Optional[bytes] = ..., region_error: _Optional[_Union[_errorpb_pb2.Error, _Mapping]] = ..., locked: _Optional[_Union[_kvrpcpb_pb2.LockInfo, _Mapping]] = ..., other_error: _Optional[str] = ..., exec_details: _Optional[_Union[ExecDetails, _Mapping]] = ..., exec_details_v2: _Optional[_Union[ExecDetailsV2, _Mapping]] = ...) -> None: ...

class ExecDetails(_message.Message):
    __slots__ = ("time_detail",)
    TIME_DETAIL_FIELD_NUMBER: _ClassVar[int]
    time_detail: TimeDetail
    def __init__(self, time_detail: _Optional[_Union[TimeDetail, _Mapping]] = ...) -> None: ...

class TimeDetail(_message.Message):
    __slots__ = ("wait_wall_time_ms", "process_wall_time_ms")
    WAIT_WALL_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    PROCESS_WALL_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    wait_wall_time_ms: int
    process_wall_time_ms: int
    def __init__(self, wait_wall_time_ms: _Optional[int] = ..., process_wall_time_ms: _Optional[int] = ...) -> None: ...

class ExecDetailsV2(_message.Message):
    __slots__ = ("time_detail_v2",)
    TIME_DETAIL_V2_FIELD_NUMBER: _ClassVar[int]
    time_detail_v2: TimeDetailV2
    def __init__(self, time_detail_v2: _Optional[_Union[TimeDetailV2, _Mapping]] = ...) -> None: ...

class TimeDetailV2(_message.Message):
    __slots__ = ("process_suspend_wall_time_ns",)
    PROCESS_SUSPEND_WALL_TIME_NS_FIELD_NUMBER: _ClassVar[int]
    process_suspend_wall_time_ns: int
    def __init__(self, process_suspend_wall_time_ns: _Optional[int] = ...) -> None: ...

class ChecksumResponse(_message.Message):
    __slots__ = ("checksum", "total_kvs", "total_bytes")
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    TOTAL_KVS_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    checksum: int
    total_kvs: int
    total_bytes: int
    def __init__(self, checksum: _Optional[int] = ..., total_kvs: _Optional[int] = ..., total_bytes: _Optional[int] = ...) -> None: ...
