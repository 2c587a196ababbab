"""Cron expressions: their fields, their time zones and the times at which they are due."""

from mqlite.cron.cron import Cron

__all__ = ["Cron"]
