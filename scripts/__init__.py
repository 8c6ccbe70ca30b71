"""Makes `scripts.local_cluster` importable for the suites in tests/."""
