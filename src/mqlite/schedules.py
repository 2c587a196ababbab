"""A released import path. The definitions are in `mqlite.types`."""

from mqlite.types.schedules import *  # noqa: F403
