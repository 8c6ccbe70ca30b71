"""The suites that run real clients and faults. See README.md."""
