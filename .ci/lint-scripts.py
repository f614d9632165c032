#!/usr/bin/env python3
"""Runs shellcheck on the tracked shell files, and ruff on the tracked Python files. Both must be in PATH."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

EXEMPTIONS = Path(".ci/unlinted-scripts.txt")
# Lower this with each file that leaves the list, so that no other can take its place.
EXEMPTIONS_MAX = 119
RUFF_OPTIONS = ["--isolated", "--no-cache", "--line-length=120"]
SHELL_LINTERS = [["shellcheck", "--external-sources"]]
PYTHON_LINTERS = [["ruff", "check", *RUFF_OPTIONS], ["ruff", "format", "--diff", *RUFF_OPTIONS]]


def tracked_files():
    names = subprocess.check_output(["git", "ls-files", "-z"], text=True).split("\0")
    return {name for name in names if Path(name).is_file()}


def is_script(name, extensions, interpreter):
    """Returns whether a file has one of the extensions, or a shebang that matches the pattern `interpreter`."""
    with open(name, "rb") as file:
        first_line = file.readline(200)
    return name.endswith(extensions) or re.match(rb"#!.*\b" + interpreter + rb"\b", first_line) is not None


def find_problems():
    tracked = tracked_files()
    exempt = {line for line in EXEMPTIONS.read_text().splitlines() if not line.startswith("#")}
    for name in sorted(exempt - tracked):
        yield f"{EXEMPTIONS} lists {name}, which does not exist"
    if len(exempt) > EXEMPTIONS_MAX:
        yield f"{EXEMPTIONS} may only shrink"

    linted = sorted(tracked - exempt)
    shell = [name for name in linted if is_script(name, (".sh", ".bash"), rb"(ba|da)?sh")]
    python = [name for name in linted if is_script(name, (".py",), rb"python3?")]
    for linters, files in [(SHELL_LINTERS, shell), (PYTHON_LINTERS, python)]:
        for linter in linters:
            # Without files, ruff would check the whole repository.
            if files and subprocess.call([*linter, *files]) != 0:
                yield f"failed: {shlex.join([*linter, *files])}"


def main():
    os.chdir(Path(__file__).resolve().parent.parent)
    problems = list(find_problems())
    if problems:
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main()
