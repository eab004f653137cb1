"""The processes of a cluster that scripts/cluster.sh has started."""

from pathlib import Path

CLUSTER = str(Path(__file__).resolve().parents[3] / "scripts/cluster.sh")


def is_running(pid: int) -> bool:
    """A zombie has ended. It can stay for long, since not every container's init collects them."""
    try:
        return ") Z " not in Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False


def unexpected_exits(cluster: Path) -> str:
    """Names the nodes that have exited though no test stopped them, with the ends of their logs."""
    lines = []
    for file in sorted(cluster.glob("nodes/*/pid")):
        # The file is empty for a moment while its node is restarted.
        process = file.read_text().strip()
        if not process or is_running(int(process.split()[0])):
            continue

        if process not in file.with_name("stopped").read_text().splitlines():
            lines.append(f"node {file.parent.name} has exited; its log ends with:")
            lines += file.with_name("log").read_text(errors="replace").splitlines()[-10:]
    return "\n".join(lines)
