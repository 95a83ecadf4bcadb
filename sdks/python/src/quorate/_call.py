"""The generic call, on which administration is built."""

import os
from typing import Any
lazy import copy

lazy from google.protobuf.message import Message

from . import _core


async def call[M: Message](
    core: _core.Client, request: Message, response_type: type[M], *, idempotent: bool = True
) -> M:
    """Makes a unary call. An attempt that may have been executed is repeated only if the call is `idempotent`.

    An empty `request_id` is set, by which the broker recognises such a repeat.
    """
    if getattr(request, "request_id", None) == "":
        request = copy.copy(request)
        setattr(request, "request_id", os.urandom(16).hex())  # noqa: B010 - only some requests have it
    return response_type.FromString(await core.call(_path(request), request.SerializeToString(), idempotent))


async def all_pages[M: Message](core: _core.Client, request: Any, response_type: type[M]) -> list[M]:
    pages: list[Any] = []
    request.page_size = 1_000
    while not pages or request.page_token:
        pages.append(await call(core, request, response_type))
        request.page_token = pages[-1].next_page_token
    return pages


def _path(request: Message) -> str:
    """Finds the RPC that takes this request. Each RPC has a request type of its own."""
    descriptor = request.DESCRIPTOR
    for service in descriptor.file.services_by_name.values():
        for method in service.methods:
            if method.input_type is descriptor:
                return f"/{service.full_name}/{method.name}"
    raise TypeError(f"{descriptor.full_name} isn't the request of an RPC")
