"""A released import path. The definitions are in `mqlite.types`."""

from mqlite.types.values import *  # noqa: F403
