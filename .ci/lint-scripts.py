#!/usr/bin/env python3
"""Checks the tracked scripts: shell with shellcheck, Python with ruff and ty, and JavaScript with tsc.

All four must be in PATH.
"""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

EXEMPTIONS = Path(".ci/unlinted-scripts.txt")
# Lower this with each file that leaves the list, so that no other can take its place.
EXEMPTIONS_MAX = 120
RUFF_OPTIONS = ["--isolated", "--no-cache", "--line-length=120", "--target-version=py315"]
SHELL_LINTERS = [["shellcheck", "--external-sources"]]
PYTHON_LINTERS = [
    ["ruff", "check", "--extend-select=ANN", *RUFF_OPTIONS],
    ["ruff", "format", "--diff", *RUFF_OPTIONS],
    ["ty", "check", "--python-version=3.15", "--error-on-warning"],
]
JAVASCRIPT_LINTERS = [["tsc", "--noEmit", "--allowJs", "--checkJs", "--strict"]]


def tracked_files() -> set[str]:
    names = subprocess.check_output(["git", "ls-files", "-z"], text=True).split("\0")
    return {name for name in names if Path(name).is_file()}


def is_script(name: str, extensions: tuple[str, ...], interpreter: bytes) -> bool:
    """Returns whether a file has one of the extensions, or a shebang that matches the pattern `interpreter`."""
    with open(name, "rb") as file:
        first_line = file.readline(200)
    return name.endswith(extensions) or re.match(rb"#!.*\b" + interpreter + rb"\b", first_line) is not None


def find_problems() -> Iterator[str]:
    tracked = tracked_files()
    exempt = {line for line in EXEMPTIONS.read_text().splitlines() if not line.startswith("#")}
    for name in sorted(exempt - tracked):
        yield f"{EXEMPTIONS} lists {name}, which does not exist"
    if len(exempt) > EXEMPTIONS_MAX:
        yield f"{EXEMPTIONS} may only shrink"

    linted = sorted(tracked - exempt)
    shell = [name for name in linted if is_script(name, (".sh", ".bash"), rb"(ba|da)?sh")]
    python = [name for name in linted if is_script(name, (".py",), rb"python3?")]
    javascript = [name for name in linted if name.endswith(".js")]
    for linters, files in [(SHELL_LINTERS, shell), (PYTHON_LINTERS, python), (JAVASCRIPT_LINTERS, javascript)]:
        for linter in linters:
            # Without files, ruff and ty would check the whole repository.
            if files and subprocess.call([*linter, *files]) != 0:
                yield f"failed: {shlex.join([*linter, *files])}"


def main() -> None:
    os.chdir(Path(__file__).resolve().parent.parent)
    problems = list(find_problems())
    if problems:
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main()
