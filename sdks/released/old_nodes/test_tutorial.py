"""Today's command follows today's tutorial at the nodes of a release."""

import re
import shlex

import pytest
from cluster import LATER_RELEASES, Cluster

from releases import ROOT, Release

PAGE = ROOT / "docs/getting-started/tutorial.md"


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


def fits(shown: str, printed: str) -> bool:
    """Compares two lines, whatever the widths of their columns. On the page, `…` stands for any text."""
    parts = [" ".join(part.split()) for part in shown.split("…")]
    return re.fullmatch(".*".join(map(re.escape, parts)), " ".join(printed.split())) is not None


@pytest.mark.parametrize("release", LATER_RELEASES)
def test_the_tutorial_prints_what_the_page_shows(cluster: Cluster, release: Release) -> None:
    assert any(shown for _, shown in steps()), f"no commands with output were found in {PAGE}"
    for commands, shown in steps():
        printed = cluster.lines_of(*shell(cluster, commands))
        # Each search continues after the previous match, so the lines must come in the page's order.
        remaining = iter(printed)
        for line in shown.splitlines():
            if line != "…":
                assert any(fits(line, it) for it in remaining), "\n".join([commands, *printed])


@pytest.mark.parametrize("release", [it for it in LATER_RELEASES if it.version == "0.3.0"])
def test_an_option_that_the_nodes_do_not_know_is_refused(cluster: Cluster, release: Release) -> None:
    cluster.start_one_node()
    refusal = cluster.run(cluster.current_program, "topic", "create", "mails", "--queue", "--unhandled", "keep")
    assert refusal.returncode != 0 and "NOT_YET_SUPPORTED" in refusal.stderr, refusal.stderr
