"""Runs the blocks of the README and of the guides to queues as they stand there, in shells with nodes of their own.

A `<!-- test: … -->` line is a condition that must come true before the next block begins. A `text` block that
directly follows a `sh` block shows output: each of its lines must be printed, apart from numbers and spacing.
"""

import asyncio
import contextlib
import json
import os
import re
import shlex
import signal
import sys
import tempfile
from pathlib import Path

from support import NARAD, Case, run

import narad

ROOT = Path(__file__).resolve().parents[3]
DOCS = ROOT / "node/docs"
GUIDE = (DOCS / "guides/work-queues.md").read_text() + (DOCS / "guides/running.md").read_text()
PARTS = re.compile(r"^```(sh|python)\n(.*?)^```\n|^<!-- test: ([^\n]*) -->$", re.DOTALL | re.MULTILINE)
SHOWN_OUTPUT = re.compile(r"\n*(?:<!-- test: [^\n]*\n+)?```text\n(.*?)^```\n", re.DOTALL | re.MULTILINE)
#: A number with its unit, since both vary from run to run: `3`, `17 ms`, `9m59s` or the `5.4 KiB` of a rate.
QUANTITY = r"(?:\d+(?:[.,]\d+)*(?: ?(?:[KMG]i)?B|(?: ?(?:ms|[smhd]))(?![a-z]))?)+"
#: The README's commands that build the project and run its tests, this one included.
QUICKSTART_BLOCK = re.compile(r"^```sh\n(?:scripts/(?:quickstart|test)\.sh.*\n)+```\n", re.MULTILINE)
PRELUDE = r"""
set -euo pipefail
# A test run that is killed leaves no node behind.
(tail --pid=$PPID -f /dev/null && kill -KILL 0 &)
# The program and the package are installed already.
cargo() { :; }
python3() {
  mkdir -p "$3/bin"
  printf '#!/bin/sh\ntest -f "$2/pyproject.toml"\n' >"$3/bin/pip"
  printf '#!/bin/sh\nexec "$PYTHON" -Bu "$@"\n' >"$3/bin/python"
  chmod +x "$3"/bin/*
}
export NARAD_CLUSTER="$HOME/cluster" NARAD_CLUSTER_OWNER=$$
# A guide waits for acked records to be deleted.
export NARAD_SWEEP_SPEEDUP=10
# The conditions wait instead, since no time is long enough on a busy machine.
sleep() { command sleep 0.1; }
said() { grep -qPz -- "$1" "$output"; }
# has TOPIC FIGURE SUM
has() {
  local figures
  case "$2" in
  bytes | duplicates) figures="$(narad topic describe "$1" --json)" ;;
  *) figures="$(narad peek "$1" --json 2>&1 >/dev/null)" ;;
  esac
  (($(grep -oP "\"$2\":\K\d+" <<<"$figures" | paste -sd+) == $3))
}
# Notes what a page stops on purpose. If its node or worker exits otherwise, a wait fails at once.
kill() { stopped+=" $* " && builtin kill "$@"; }
# comes_true CONDITION [DESCRIPTION]
comes_true() {
  local end=$((SECONDS + 90)) tenths=1 pid
  until eval "$1" >/dev/null; do
    for pid in ${node:-} ${worker:-}; do
      [[ -e /proc/$pid || "${stopped:-}" == *" $pid "* ]] || { echo "a process exited before: ${2:-$1}" && exit 1; }
    done
    ((SECONDS < end)) || { echo "never true: ${2:-$1}" && exit 1; }

    # Most conditions start the program, so a long wait asks less often.
    command sleep "0.$((tenths < 5 ? tenths++ : tenths))"
  done
}
"""


def checks_of(shown_output: str) -> str:
    """Shell commands that wait until the last block has printed each of these lines, in any order."""
    checks = ""
    for line in shown_output.splitlines():
        if line.strip():
            texts = re.split(QUANTITY, " ".join(line.split()))
            pattern = QUANTITY.join(re.escape(text).replace(r"\ ", " +") for text in texts)
            condition = shlex.join(["said", f"(?m)^ *{pattern} *$"])
            checks += f"\ncomes_true {shlex.quote(condition)} {shlex.quote(line)}"
    return checks


def script_of(page: str, python: str = "") -> str:
    """With `python`, the lines that all Python blocks begin with, such a block runs in place of the one before it."""
    steps, stop = [], ""
    for number, part in enumerate(PARTS.finditer(page)):
        language, block, condition = part.groups()
        output = f"output=block{number:02}"
        if condition:
            steps.append(f"comes_true {shlex.quote(condition)}\n{stop}")
            stop = ""
        elif language == "sh":
            steps.append(f"{output}; {{\n{block}}} &>$output")
            if shown := SHOWN_OUTPUT.match(page, part.end()):
                steps[-1] += checks_of(shown[1])
        elif python:
            steps[-1] = f"{output}; {shlex.join([sys.executable, '-Buc', python + block])} &>$output"
            if "# until Ctrl-C" in block:
                steps[-1] += " & worker=$!"
                stop = "kill $!; wait $!"
    return "\n".join(steps)


def blocks_of(page: Path, language: str) -> list[str]:
    return [block for found, block, _ in PARTS.findall(page.read_text()) if found == language]


def recipes() -> str:
    """The examples that are no steps of a guide."""
    page = DOCS / "guides/other-queues.md"
    [periodic] = blocks_of(page, "sh")
    test = "\n".join([*blocks_of(page, "python"), "test_enqueue()"])
    [bare] = blocks_of(ROOT / "schema/README.md", "python")
    bare = "import sys\n" + bare.replace("7420", "int(sys.argv[1])")
    return f"""
{periodic}narad schedule run reports nightly
comes_true 'has reports ready 1'
"$PYTHON" -Bc {shlex.quote(test)}
"$PYTHON" -Bc {shlex.quote(bare)} "${{NARAD_SERVER#*:}}"
comes_true 'has tea ready 1'
"""


class Guide(Case):
    async def follow(self, script: str) -> None:
        home = Path(tempfile.mkdtemp(dir=Path(os.environ["NARAD_CLUSTER"]).parent))
        (home / "narad").symlink_to(NARAD)
        for name in "scripts", "schema":
            (home / name).symlink_to(ROOT / name)
        address = f"127.0.0.1:{int(await run(str(ROOT / 'scripts/lib/ports.sh'), str(home)))}"
        environment = {"HOME": str(home), "PATH": f"{home}:{os.defpath}"}
        environment |= {"NARAD_LISTEN": address, "NARAD_SERVER": address, "NARAD": NARAD, "PYTHON": sys.executable}
        with (home / "shell").open("w") as output:
            shell = await asyncio.create_subprocess_exec(
                *("bash", "-c", PRELUDE + script),
                cwd=home,
                env=environment,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        try:
            await asyncio.wait([asyncio.ensure_future(shell.wait())], timeout=200)
            told = "".join(path.read_text() for path in [*sorted(home.glob("block*")), home / "shell"])
            self.assertEqual(shell.returncode, 0, told)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
            await shell.wait()

    async def test_the_readme_and_the_guide_in_both_languages(self):
        readme, skipped_blocks = QUICKSTART_BLOCK.subn("", (ROOT / "README.md").read_text())
        self.assertEqual(skipped_blocks, 1)
        # This guide uses the README's program and environment, so it runs in the same shell.
        local_cluster = (DOCS / "guides/local-cluster.md").read_text()
        self.assertIn("narad cluster decommission", local_cluster)
        [program] = [block for language, block, _ in PARTS.findall(readme) if language == "python"]
        save = f"echo {shlex.quote(program)} >mails.py\n"
        imports = PARTS.search(GUIDE)
        steps, node = GUIDE[imports.end() :], "narad dev &>block & node=$!\ncomes_true 'narad ping'\n"
        # An empty block for each of the package's examples to take the place of.
        package = (ROOT / "schema/python/README.md").read_text().replace("```python", "```sh\n```\n```python")
        in_shell, in_python = script_of(steps) + recipes(), script_of(steps + package, imports[2])
        scripts = save + script_of(readme + local_cluster), node + in_shell, node + in_python
        # Side by side, since they mostly wait for retries.
        for error in await asyncio.gather(*map(self.follow, scripts), return_exceptions=True):
            if error:
                raise error

    async def test_the_table_has_every_setting_with_its_flag_and_default(self):
        rows = re.findall(r"^\| `(\w+)` \| `(.*?)`", (DOCS / "reference/topics.md").read_text(), re.MULTILINE)
        described = json.loads(await run(NARAD, "topic", "describe", self.topic, "--json"))
        self.assertEqual(len(described["settings"]), len(narad.schema.TopicSettings.schema.fieldnames))
        del described["settings"]["max_acked_ahead"]  # It has no effect, as its flag's help says.
        self.assertEqual({name: json.loads(default) for name, default in rows}, described["settings"])
        usage = await run(NARAD, "topic", "create", "--help")
        for name, _ in rows:
            if name != "paused":
                flag = "--" + name.replace("_", "-")
                self.assertRegex(usage, rf"{flag}[ \[]")
