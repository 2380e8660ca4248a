from bkctl.codec.proto import raft_serverpb_pb2 as _raft_serverpb_pb2
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class DB(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    INVALID: _ClassVar[DB]
    KV: _ClassVar[DB]
INVALID: DB
KV: DB

class CompactRequest(_message.Message):
    __slots__ = ("db", "cf", "from_key", "to_key", "threads")
    DB_FIELD_NUMBER: _ClassVar[int]
    CF_FIELD_NUMBER: _ClassVar[int]
    FROM_KEY_FIELD_NUMBER: _ClassVar[int]
    TO_KEY_FIELD_NUMBER: _ClassVar[int]
    THREADS_FIELD_NUMBER: _ClassVar[int]
    db: DB
    cf: str
    from_key: bytes
    to_key: bytes
    threads: int
    def __init__(self, db: _Optional[_Union[DB, str]] = ..., cf: _Optional[str] = ..., from_key: _Optional[bytes] = ..., to_key: _Optional[bytes] = ..., threads: _Optional[int] = ...) -> None: ...

class CompactResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetMetricsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetMetricsResponse(_message.Message):
    __slots__ = ("prometheus", "store_id")
    PROMETHEUS_FIELD_NUMBER: _ClassVar[int]
    STORE_ID_FIELD_NUMBER: _ClassVar[int]
    prometheus: str
    store_id: int
    def __init__(self, prometheus: _Optional[str] = ..., store_id: _Optional[int] = ...) -> None: ...

class RegionInfoRequest(_message.Message):
    __slots__ = ("region_id",)
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    def __init__(self, region_id: _Optional[int] = ...) -> None: ...

class RegionInfoResponse(_message.Message):
    __slots__ = ("raft_local_state", "raft_apply_state", "region_local_state")
    RAFT_LOCAL_STATE_FIELD_NUMBER: _ClassVar[int]
    RAFT_APPLY_STATE_FIELD_NUMBER: _ClassVar[int]
    REGION_LOCAL_STATE_FIELD_NUMBER: _ClassVar[int]
    raft_local_state: _raft_serverpb_pb2.RaftLocalState
    raft_apply_state: _raft_serverpb_pb2.RaftApplyState
    region_local_state: _raft_serverpb_pb2.RegionLocalState
    def __init__(self, raft_local_state: _Optional[_Union[_raft_serverpb_pb2.RaftLocalState, _Mapping]] = ..., raft_apply_state: _Optional[_Union[_raft_serverpb_pb2.RaftApplyState, _Mapping]] = ..., region_local_state: _Optional[_Union[_raft_serverpb_pb2.RegionLocalState, _Mapping]] = ...) -> None: ...

class GetStoreInfoRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetStoreInfoResponse(_message.Message):
    __slots__ = ("store_id",)
    STORE_ID_FIELD_NUMBER: _ClassVar[int]
    store_id: int
    def __init__(self, store_id: _Optional[int] = ...) -> None: ...

class GetClusterInfoRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetClusterInfoResponse(_message.Message):
    __slots__ = ("cluster_id",)
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    def __init__(self, cluster_id: _Optional[int] = ...) -> None: ...
