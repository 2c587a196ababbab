"""A released import path. The definitions are in `mqlite.types`."""

from mqlite.types.jobs import *  # noqa: F403
