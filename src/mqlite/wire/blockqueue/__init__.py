"""The requests and responses of the `/v1` API. Names and limits are those of BlockQueue v0.3.0."""
