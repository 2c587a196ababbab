"""The events of the topic `orders`, which all services share."""

import msgspec


class Event(msgspec.Struct, tag_field="type"):
    order: int
    customer: str


class OrderPlaced(Event, tag="order.placed"):
    cents: int
    currency: str


class OrderCanceled(Event, tag="order.canceled"):
    pass


class OrderShipped(Event, tag="order.shipped"):
    pass
