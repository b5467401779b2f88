"""A script that runs `kv cluster apply`, kills it at each step that it has not shown before, and repeats it until it
ends by itself. It prints the output of all runs, and exits as the last one does.
"""

import os
import re
import signal
import subprocess
import sys

# Reports of differences, and messages that vary from run to run.
NO_STEP = re.compile(r"^ |differs:|is up to date|wait for another|ssh: |^kv: |^all hosts match")


def main() -> int:
    seen = set()
    while True:
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "start_new_session": True}
        with subprocess.Popen(sys.argv[1:], **options) as process:
            for line in process.stdout:
                print(line, end="", flush=True)
                step = re.sub(r"^\[.*\]", "", line)
                if step not in seen and not NO_STEP.search(line):
                    seen.add(step)
                    os.killpg(process.pid, signal.SIGKILL)
                    print("-- interrupted")
                    break
            else:
                return process.wait()


if __name__ == "__main__":
    sys.exit(main())
