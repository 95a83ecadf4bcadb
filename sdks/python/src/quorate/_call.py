"""The generic call, on which administration is built."""

from . import _core

lazy from google.protobuf.message import Message


async def call[M: Message](
    core: _core.Client,
    request: Message,
    response_type: type[M],
    *,
    timeout: float | None = None,
    idempotent: bool = True,
) -> M:
    """Makes a unary call. An attempt that may have been executed is repeated only if the call is `idempotent`."""
    return response_type.FromString(await core.call(_path(request), request.SerializeToString(), timeout, idempotent))


def _path(request: Message) -> str:
    for service in request.DESCRIPTOR.file.services_by_name.values():
        for method in service.methods:
            if method.input_type is request.DESCRIPTOR and not (method.client_streaming or method.server_streaming):
                return f"/{service.full_name}/{method.name}"
    raise ValueError(f"{request.DESCRIPTOR.full_name} isn't the request of a unary RPC")
