"""The runner behind `make check`. Its arguments are the variables of make's command line, such as `SUITE=damage`.

It checks the options and the machine first, so that a mistake shows before the long build and not after it.
"""

import importlib.util
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from scripts.local_cluster import Problem
from tests import install
from tests.catalog import GROUPS, SUITES, Suite

# The Debian package of each program whose package has another name.
PACKAGES = {
    "c++": "g++", "cargo": "Rust", "fsfreeze": "util-linux", "go": "Go", "ip": "iproute2", "java": "default-jdk",
    "javac": "default-jdk", "mkfs.ext4": "e2fsprogs", "mvn": "maven", "nft": "nftables", "node": "nodejs",
    "npx": "npm", "nsenter": "util-linux", "setpriv": "util-linux", "setsid": "util-linux", "ss": "iproute2",
    "systemd-nspawn": "systemd-container", "tc": "iproute2", "unshare": "util-linux",
}
COMMON_OPTIONS = """\
BINARIES=<directory> uses the walrus and walrus-cli there instead of building a broker.
ARGS='<flags>' goes to a suite that is written in Python; ARGS=--help describes its cases and its other flags."""


def module_of(suite: Suite) -> str | None:
    name = f"tests.{suite.name.replace('-', '_')}"
    return name if importlib.util.find_spec(name) else None


def examples_of(suite: Suite) -> dict[str, str]:
    """Returns an example value for each option that the suite takes."""
    common = ["BINARIES=<directory>"] * bool(suite.broker) + ["ARGS=--help"] * bool(module_of(suite))
    return dict(option.split("=") for option in [*suite.options, *common])


def programs_of(suite: Suite) -> list[str]:
    programs = suite.programs.split() + ["java", "mvn"] * bool(suite.jars) + ["go"] * bool(suite.go)
    if suite.conda or (suite.seaweedfs and not shutil.which("weed")):
        programs.append("micromamba")
    return list(dict.fromkeys(programs))


def show_suites() -> None:
    print("Usage: make check SUITE=<name> [OPTION=value ...]")
    for title, suites in GROUPS.items():
        print(f"\n{title}")
        for suite in suites:
            print(f"  {suite.name:17} {suite.does}")
            needs = ["root"] * suite.root + programs_of(suite) + [f"a {suite.broker} build"] * bool(suite.broker)
            for label, text in ("needs", ", ".join(needs)), ("options", " ".join(suite.options)):
                if text:
                    print(f"{'':22}{label}: {text}")
    print(f"\n{COMMON_OPTIONS}")


def read_options(suite: Suite, given: dict[str, str]) -> dict[str, str]:
    """Returns each option's value, which is empty if it is off. As in make, the environment supplies the defaults."""
    examples = examples_of(suite)
    if unknown := given.keys() - examples.keys():
        taken = " ".join(f"{name}={value}" for name, value in examples.items()) or "no options"
        raise Problem(f"{suite.name} does not take {', '.join(sorted(unknown))}. It takes {taken}")
    options = {name: given.get(name, os.environ.get(name, "")) for name in examples}
    for name, value in options.items():
        if examples[name] == "1" and value not in ("", "1"):
            if value != "0":
                raise Problem(f"{name} is a switch; write {name}=1, or leave it out")
            options[name] = ""
    return options


def check_machine(suite: Suite, builds: bool, arguments: list[str]) -> None:
    if module_of(suite) and sys.version_info < (3, 15):
        raise Problem(f"{suite.name} needs Python 3.15 or newer, but python3 is {sys.version.split()[0]}")
    if suite.root and os.geteuid() != 0:
        raise Problem(f"{suite.name} needs root. "
                      f'Run: sudo env "PATH=$PATH" "HOME=$HOME" make check {shlex.join(arguments)}')
    if missing := [program for program in programs_of(suite) + ["cargo"] * builds if not shutil.which(program)]:
        packages = dict.fromkeys(PACKAGES.get(program, program) for program in missing)
        raise Problem(f"{suite.name} needs {', '.join(missing)} on the PATH. Install {', '.join(packages)}")


def existing_binaries(directory: str) -> Path:
    for name in "walrus", "walrus-cli":
        if not Path(directory, name).is_file():
            raise Problem(f"there is no {Path(directory, name)}; BINARIES must contain walrus and walrus-cli")
    return Path(directory).resolve()


def install_packages(suite: Suite, tools: Path, work: Path) -> list[Path]:
    """Returns the directories of the installed programs. All suites share those in `tools`."""
    for name, arguments in suite.jars.items():
        install.jars(work / name, *arguments.split())
    if suite.go:
        install.go(work / "go-client", suite.go)
    directories = [install.python(tools / "python")] if suite.python else []
    directories += [install.conda(tools / packages.partition("=")[0], packages.split()) for packages in suite.conda]
    return directories + ([install.seaweedfs()] if suite.seaweedfs else [])


def flags_of(suite: Suite, options: dict[str, str]) -> list[str]:
    """Translates the options for the suite's module."""
    flags = []
    for name, example in (option.split("=") for option in suite.options):
        if options[name]:
            flag = f"--{name.lower().replace('_', '-')}"
            flags.append(flag if example == "1" else f"{flag}={options[name]}")
    return flags + shlex.split(options["ARGS"])


def run(arguments: list[str]) -> int:
    given = dict(argument.split("=", 1) for argument in arguments)
    name = given.pop("SUITE", os.environ.get("SUITE", ""))
    if not name and not given:
        show_suites()
        return 0
    if name not in SUITES:
        problem = f"there is no suite {name}" if name else "which suite?"
        raise Problem(f"{problem}\nSUITE is one of: {', '.join(SUITES)}\n`make check` describes them.")
    suite = SUITES[name]
    options = read_options(suite, given)
    wants_help = options.get("ARGS") == "--help"
    uses_broker = bool(suite.broker) and not options.get(suite.without_broker) and not wants_help
    binaries = existing_binaries(options["BINARIES"]) if uses_broker and options["BINARIES"] else None
    check_machine(suite, uses_broker and not binaries, arguments)

    target = Path(os.environ["TARGET"])
    work = target / suite.name
    work.mkdir(parents=True, exist_ok=True)
    directories = install_packages(suite, target / "tools", work)
    if uses_broker and not binaries:
        binaries = install.broker(suite.broker, target)
    path = os.pathsep.join([*map(str, directories), os.environ["PATH"]])
    variables = os.environ | {"PATH": path, "CARGO_TARGET_DIR": str(target)}

    if suite.shell and not wants_help:
        more = {"WORK": str(work)} | ({"WALRUS_BIN": str(binaries / "walrus")} if binaries else {})
        if status := subprocess.run(["sh", "-ec", suite.shell], env=variables | options | more).returncode:
            return status
    if not (module := module_of(suite)):
        return 0
    python = directories[0] / "python" if suite.python else sys.executable
    walrus = [f"--walrus={binaries / 'walrus'}"] if binaries else []
    # The suite replaces this process, so that a signal reaches the code that stops the nodes.
    os.execve(python, [python, "-m", module, f"--work={work}", *walrus, *flags_of(suite, options)], variables)


if __name__ == "__main__":
    try:
        sys.exit(run(sys.argv[1:]))
    except Problem as problem:
        sys.exit(f"make check: {problem}")
    except KeyboardInterrupt:
        sys.exit(130)
