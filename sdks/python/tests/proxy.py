"""gRPC proxies in front of a test's nodes, which can change or fail what a client receives."""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

import grpc

# It gets the node's index, the method's name, the call's first request and a response. It returns the response to pass
# on, or `None` to drop it.
type Change = Callable[[int, str, bytes, bytes], bytes | None]


class RefusalError(Exception):
    """Raised by a `Change`, it ends the call with this reason."""


def _field(number: int, value: bytes) -> bytes:
    assert len(value) < 128
    return bytes([number << 3 | 2, len(value)]) + value


def _details(reason: str) -> bytes:
    """Encodes a `google.rpc.Status` with an `ErrorInfo`."""
    info = _field(1, reason.encode()) + _field(2, b"quorate")
    return _field(3, _field(1, b"type.googleapis.com/google.rpc.ErrorInfo") + _field(2, info))


class _Proxy(grpc.GenericRpcHandler):
    def __init__(self, index: int, channel: grpc.Channel, change: Change, addresses: dict[str, str]) -> None:
        self._index, self._channel, self._change, self._addresses = index, channel, change, addresses

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any]:
        return grpc.stream_stream_rpc_method_handler(lambda *call: self._forward(handler_call_details.method, *call))

    def _forward(self, path: str, requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        first = next(requests)

        def all_requests() -> Iterator[bytes]:
            yield first
            try:
                yield from requests
            except grpc.RpcError:
                return

        metadata = tuple((key, value) for key, value in context.invocation_metadata() if key.startswith("quorate"))
        method: Any = self._channel.stream_stream(path)
        call = method(all_requests(), metadata=metadata)
        context.add_callback(call.cancel)
        try:
            for response in call:
                if (changed := self._change(self._index, path.rpartition("/")[2], first, response)) is not None:
                    yield self._hide_nodes(changed)
        except RefusalError as refusal:
            context.set_trailing_metadata((("grpc-status-details-bin", _details(str(refusal))),))
            context.abort(grpc.StatusCode.UNAVAILABLE, "the proxy refuses the call")
        except grpc.RpcError:
            context.set_trailing_metadata(call.trailing_metadata() or ())
            context.abort(call.code(), call.details())

    def _hide_nodes(self, response: bytes) -> bytes:
        for node, proxy in self._addresses.items():
            response = response.replace(node.encode(), proxy.encode())
        return response


@contextmanager
def proxies(nodes: Sequence[str], change: Change) -> Iterator[list[str]]:
    """Yields a proxy's address for each node. The cluster map names the proxies instead of the nodes."""
    addresses: dict[str, str] = {}
    with ExitStack() as stack:
        for index, node in enumerate(nodes):
            channel = stack.enter_context(grpc.insecure_channel(node, [("grpc.enable_http_proxy", 0)]))
            server = grpc.server(ThreadPoolExecutor(32), [_Proxy(index, channel, change, addresses)])
            addresses[node] = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
            assert len(addresses[node]) == len(node), "an address of another length would break the encoding"
            server.start()
            stack.callback(server.stop, None)
        yield list(addresses.values())
