"""Decides which deliveries need precautions, so that a crash is charged to the message that causes it.

The broker charges every delivery that is reported as taken and isn't settled. Those reports and the acks normally lag
behind the handlers, because waiting for them would cost a round trip per message.
"""

from collections import OrderedDict

from ._subscribe_stream import Lease

_SILENT_NACKS_MAX = 10_000


class CrashGuard:
    def __init__(self, outstanding_messages: int) -> None:
        self._window = outstanding_messages
        self.max_attempts = 0
        # The number of further handlers that start only once the node has all earlier reports.
        self.announcements = 0
        # The attempts that this subscriber has nacked without an error text, by message id.
        self._silent_nacks: OrderedDict[str, int] = OrderedDict()

    def set_max_attempts(self, max_attempts: int) -> None:
        """Takes the limit of the dead-letter policy, or 0 without one."""
        if max_attempts == 1 and self.max_attempts != 1:
            # No redelivery will show that this worker's predecessor has crashed.
            self.announcements = self._window
        self.max_attempts = max_attempts

    def note_silent_nack(self, lease: Lease) -> None:
        self._silent_nacks[lease.wire.message.message_id] = lease.wire.delivery_attempt
        if len(self._silent_nacks) > _SILENT_NACKS_MAX:
            self._silent_nacks.popitem(last=False)

    def note_redelivery(self, lease: Lease) -> None:
        # A crash leaves no error text. Its cause is among the messages that the crashed worker had prefetched.
        was_nacked = self._silent_nacks.get(lease.wire.message.message_id) == lease.wire.delivery_attempt - 1
        follows_crash = not lease.wire.last_error and not was_nacked
        if follows_crash:
            self.announcements = self._window
        if self.max_attempts:
            lease.may_crash = follows_crash
            lease.is_last_retry = lease.wire.delivery_attempt >= self.max_attempts
