"""A backend for `django.tasks`. As an installed app, this package adds the command `quorate_worker`."""

from ._backend import Backend

__all__ = ["Backend"]
