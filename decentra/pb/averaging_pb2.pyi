from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable
from typing import ClassVar as _ClassVar, Optional as _Optional

DESCRIPTOR: _descriptor.FileDescriptor

class Empty(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Frame(_message.Message):
    __slots__ = ("lines", "messages", "hello", "data")
    LINES_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    HELLO_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    lines: _containers.RepeatedScalarFieldContainer[bytes]
    messages: _containers.RepeatedScalarFieldContainer[bytes]
    hello: bytes
    data: bytes
    def __init__(self, lines: _Optional[_Iterable[bytes]] = ..., messages: _Optional[_Iterable[bytes]] = ..., hello: _Optional[bytes] = ..., data: _Optional[bytes] = ...) -> None: ...

class SignedStatement(_message.Message):
    __slots__ = ("purpose", "body", "signer", "signature", "not_after_s")
    PURPOSE_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    SIGNER_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    NOT_AFTER_S_FIELD_NUMBER: _ClassVar[int]
    purpose: str
    body: bytes
    signer: bytes
    signature: bytes
    not_after_s: int
    def __init__(self, purpose: _Optional[str] = ..., body: _Optional[bytes] = ..., signer: _Optional[bytes] = ..., signature: _Optional[bytes] = ..., not_after_s: _Optional[int] = ...) -> None: ...

class DescribeReply(_message.Message):
    __slots__ = ("protocol_version", "run", "certificate", "manifest", "server_time_s")
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    MANIFEST_FIELD_NUMBER: _ClassVar[int]
    SERVER_TIME_S_FIELD_NUMBER: _ClassVar[int]
    protocol_version: int
    run: str
    certificate: bytes
    manifest: bytes
    server_time_s: float
    def __init__(self, protocol_version: _Optional[int] = ..., run: _Optional[str] = ..., certificate: _Optional[bytes] = ..., manifest: _Optional[bytes] = ..., server_time_s: _Optional[float] = ...) -> None: ...

class JoinReply(_message.Message):
    __slots__ = ("admission",)
    ADMISSION_FIELD_NUMBER: _ClassVar[int]
    admission: bytes
    def __init__(self, admission: _Optional[bytes] = ...) -> None: ...

class StatusRequest(_message.Message):
    __slots__ = ("without_figures",)
    WITHOUT_FIGURES_FIELD_NUMBER: _ClassVar[int]
    without_figures: bool
    def __init__(self, without_figures: _Optional[bool] = ...) -> None: ...

class LogRequest(_message.Message):
    __slots__ = ("after", "limit")
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    after: int
    limit: int
    def __init__(self, after: _Optional[int] = ..., limit: _Optional[int] = ...) -> None: ...

class CommandReply(_message.Message):
    __slots__ = ("answer",)
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    answer: str
    def __init__(self, answer: _Optional[str] = ...) -> None: ...

class Credentials(_message.Message):
    __slots__ = ("certificate", "admission")
    CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    ADMISSION_FIELD_NUMBER: _ClassVar[int]
    certificate: bytes
    admission: bytes
    def __init__(self, certificate: _Optional[bytes] = ..., admission: _Optional[bytes] = ...) -> None: ...
