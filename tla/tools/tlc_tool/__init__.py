"""The parts of tla/tools/tlc.py: finding TLC, preparing its inputs, parsing its output, and recording results."""


class Problem(Exception):
    """An error to show to the user. Ends the program with status 1."""


class Missing(Problem):
    """Java or TLC is not available on this machine."""
