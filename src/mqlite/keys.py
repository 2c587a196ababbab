"""A released import path. The definitions are in `mqlite.types`."""

from mqlite.types.keys import *  # noqa: F403
