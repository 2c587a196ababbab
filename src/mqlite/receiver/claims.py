"""A released import path. The definitions are in `mqlite.receiver.deliveries`."""

from mqlite.receiver.deliveries import AsyncDelivery as AsyncDelivery, Delivery as Delivery
