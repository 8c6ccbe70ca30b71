"""Walrus, a Kafka-compatible broker, as a child process for tests."""

from ._broker import Broker, WalrusError, find_binary

__all__ = ["Broker", "WalrusError", "find_binary"]
