"""Deliveries whose leases have outlasted their stream. Their acks, nacks and extensions are unary calls to any node."""

from collections.abc import Sequence

from . import v1
from ._cluster import Cluster
from ._errors import error_for
from ._subscribe_stream import Lease, SubscribeStream

# A nack or an extension is repeated for at least this long, so that it outlasts a change of leader.
_RETRY_SECONDS_MIN = 5


class KeptLeases(SubscribeStream):
    """Takes the place of the stream for one partition, so that a partition without a leader delays no other."""

    def __init__(self, partition: int) -> None:
        super().__init__()
        self.kept_partitions.add(partition)

    def add(self, lease: Lease) -> None:
        """Takes over a delivery, and repeats what its stream has left unanswered."""
        lease.stream, lease.extend_at = self, 0
        self.leases[lease.wire.ack_id] = lease
        if lease.action is not None:
            self.settle(lease)

    def send_credit(self) -> None:
        """Does nothing, because only a stream has credit."""

    def end_credit(self) -> None:
        """Does nothing, because only a stream has credit."""

    async def next_request(self) -> v1.SubscribeRequest:
        while not self._requests:
            self._wake.clear()
            await self._wake.wait()
        return self._requests.pop(0)


async def call_unary(
    cluster: Cluster, subscription: str, request: v1.SubscribeRequest, ack_deadline: float
) -> Sequence[v1.Settlement]:
    """Sends a stream's ack, nack or extension to any node, and repeats it until its outcomes are known."""
    if request.HasField("ack"):
        ack = v1.AcknowledgeRequest(subscription=subscription, ack_ids=request.ack.ack_ids)
        return (await cluster.call(ack, v1.AcknowledgeResponse, check=_check_known)).settlements
    # After an ack deadline, the lease has expired anyway.
    timeout = max(min(cluster.timeout, ack_deadline), _RETRY_SECONDS_MIN)
    if request.HasField("nack"):
        nack = v1.NackRequest(subscription=subscription, nack=request.nack)
        return (await cluster.call(nack, v1.NackResponse, timeout=timeout, check=_check_known)).settlements
    extend = v1.ModifyAckDeadlineRequest(subscription=subscription, extend=request.extend)
    return (await cluster.call(extend, v1.ModifyAckDeadlineResponse, timeout=timeout, check=_check_known)).settlements


def _check_known[R: (v1.AcknowledgeResponse, v1.NackResponse, v1.ModifyAckDeadlineResponse)](response: R) -> None:
    if any(it.outcome == v1.Outcome.OUTCOME_UNKNOWN for it in response.settlements):
        raise error_for("COMMIT_UNKNOWN", "the leader changed before the outcome was certain")
