"""Gives the app a label, which would otherwise be `django`."""

from django.apps import AppConfig


class QuorateConfig(AppConfig):
    name = "quorate.django"
    label = "quorate"
