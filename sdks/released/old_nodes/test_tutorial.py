"""Today's command follows today's tutorial at the nodes of a release."""

import re
import shlex

import pytest
from cluster import LATER_RELEASES, Cluster

from releases import ROOT, Release

PAGE = ROOT / "docs/getting-started/tutorial.md"
# The tutorial's options that a release's nodes don't know. Each must be refused, and is then left out.
UNKNOWN_OPTIONS = {"0.3.0": ["--unhandled keep"]}


def steps() -> list[tuple[str, str]]:
    """Each block of commands, with the output that the page shows for it, if any."""
    return re.findall(r"```sh\n(.*?)```\s*(?:```text\n(.*?)```)?", PAGE.read_text(), re.DOTALL)


def shell(cluster: Cluster, commands: str) -> list[str]:
    """`quorate dev` starts its own program as the nodes, so that command alone is the release's."""
    script = f"""
        quorate() {{
            case "$*" in
            "dev --detach"*) {shlex.quote(cluster.released_program)} "$@" --first-port {cluster.first_port} ;;
            "dev "*) {shlex.quote(cluster.released_program)} "$@" ;;
            *) {shlex.quote(cluster.current_program)} "$@" ;;
            esac
        }}
        exec 2>&1
    """
    return ["bash", "-ec", script + commands]


def without_varying_parts(line: str) -> str:
    """Removes message ids, times and the numbers of nodes, terms and processes. Counts and offsets stay."""
    line = re.sub(r" in [\d.]+ s.*|\d{4}-\d\d-\d\d \S+|\b(nodes?|term|process)( \d+)+", "", line)
    return " ".join(line.split())


@pytest.mark.parametrize("release", LATER_RELEASES)
def test_the_tutorial_prints_what_the_page_shows(cluster: Cluster, release: Release) -> None:
    assert any(shown for _, shown in steps()), f"no commands with output were found in {PAGE}"
    for commands, shown in steps():
        for option in UNKNOWN_OPTIONS.get(release.version, []):
            for command in commands.replace("\\\n", "").splitlines():
                if option in command:
                    refusal = cluster.run(*shell(cluster, command))
                    assert refusal.returncode != 0 and "NOT_YET_SUPPORTED" in refusal.stdout, refusal.stdout
            commands = commands.replace(option, "")

        printed = cluster.lines_of(*shell(cluster, commands))
        # Each search continues after the previous match, so the lines must come in the page's order.
        remaining = map(without_varying_parts, printed)
        for line in shown.splitlines():
            assert without_varying_parts(line) in remaining, "\n".join([commands, *printed])
