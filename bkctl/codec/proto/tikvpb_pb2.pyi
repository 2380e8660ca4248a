from bkctl.codec.proto import coprocessor_pb2 as _coprocessor_pb2
from bkctl.codec.proto import kvrpcpb_pb2 as _kvrpcpb_pb2
from google.protobuf import descriptor as _descriptor
from typing import ClassVar as _ClassVar

DESCRIPTOR: _descriptor.FileDescriptor
