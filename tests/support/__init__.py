"""Helpers that several folders of tests share: servers, waiting, and the pytest plugins."""
