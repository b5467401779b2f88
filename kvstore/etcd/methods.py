"""Every method of the API: its full name, its messages, and which method of `Services` carries it out."""

import re
from typing import Any, Final, NamedTuple

from google.protobuf import message_factory
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message

from kvstore.etcd.proto import election_pb2, health_pb2, lock_pb2, rpc_pb2


class Method(NamedTuple):
    """One method of etcd's API."""

    path: str
    """Its name in gRPC, such as /etcdserverpb.KV/DeleteRange."""
    name: str
    """The method of `Services`, such as delete_range."""
    short: str
    """etcd's own name, such as DeleteRange."""
    request: type[Message]
    response: type[Message]
    client_streams: bool
    server_streams: bool
    waits: bool
    """Whether it blocks without a time limit, and is cancelled when its client disconnects."""


def _method(descriptor: MethodDescriptor) -> Method:
    class_of: Any = message_factory.GetMessageClass
    return Method(
        f"/{descriptor.containing_service.full_name}/{descriptor.name}",
        re.sub(r"(?<=[a-z])(?=[A-Z])", "_", descriptor.name).lower(),
        descriptor.name,
        class_of(descriptor.input_type),
        class_of(descriptor.output_type),
        descriptor.client_streaming,
        descriptor.server_streaming,
        descriptor.name in ("Lock", "Campaign"),
    )


METHODS: Final = {
    method.path: method
    for file in (rpc_pb2, lock_pb2, election_pb2, health_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in map(_method, service.methods)
}
