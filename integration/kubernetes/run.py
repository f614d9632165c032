"""Runs the Kubernetes acceptance tests in new network, PID and mount namespaces. `.ci/kubernetes` calls this.

Usage: run.py [FILTER...]

The namespaces end with this process, and take every other process and all state with them. Only the logs remain, and
only after a failure.
"""

import os
import shutil
import sys
import unittest
from pathlib import Path

DIRECTORY = Path(__file__).parent


class Loader(unittest.TestLoader):
    """Runs the tests of a class in the order in which they are written, so that disruptive ones can come last."""

    def getTestCaseNames(self, case):
        return sorted(super().getTestCaseNames(case), key=list(vars(case)).index)


class Result(unittest.TextTestResult):
    """Prints each failure at once, because the whole run takes minutes."""

    def stopTest(self, test):
        super().stopTest(test)
        for failed, trace in self.errors + self.failures:
            if getattr(failed, "test_case", failed) is test:
                self.stream.writeln(trace)


def pattern(text):
    """Matches the module `test_TEXT` if there is one, and otherwise every test that has the text in its full name."""
    module = "test_" + text.removeprefix("test_")
    return f"{module}.*" if (DIRECTORY / f"{module}.py").exists() else f"*{text}*"


def main():
    if os.getpid() != 1:
        os.execvp("unshare", ["unshare", "-npf", "--mount-proc", "--kill-child", sys.executable, "-B", *sys.argv])
    os.umask(0o022)
    for name in list(os.environ):
        if name.lower().endswith("_proxy") or name.startswith(("CONSUL_", "KUBERNETES_")):
            del os.environ[name]

    from harness import control_plane, host, kubelet

    loader = Loader()
    loader.testNamePatterns = [pattern(text) for text in sys.argv[1:]] or None
    tests = loader.discover(str(DIRECTORY))
    if not tests.countTestCases():
        sys.exit("no test matches the filter")
    print(f"logs: {host.LOGS}", flush=True)
    host.prepare()
    control_plane.start()
    kubelet.start()
    if not unittest.TextTestRunner(verbosity=2, resultclass=Result).run(tests).wasSuccessful():
        sys.exit(f"logs: {host.LOGS}")
    shutil.rmtree(host.LOGS)


if __name__ == "__main__":
    main()
