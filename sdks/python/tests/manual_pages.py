"""Reads the examples of a page of the manual, and compares their output. docs/internals/testing.md has the rules."""

import difflib
import re
import textwrap
from dataclasses import dataclass, field

NODES = {"page": 3, "page, one node": 1, "page, no cluster": 0}
FLAGS = {"background", "retry", "fails"}
RUN_LANGUAGES = {"sh", "python"}
# A block with one of these labels would look like a tested example, but never run.
MISLEADING_LANGUAGES = {"bash", "shell", "console", "py", "python3"}
SHELL_LANGUAGES = {"sh", "bash", "shell", "console"}
WILDCARD = "…"

_TOKEN = re.compile(
    r"^[ ]*(?P<fence>`{3,})(?P<language>[^`\n]*)\n(?P<code>.*?)^[ ]*(?P=fence)[ ]*$"
    r"|^[ ]*<!--\s*test:\s*(?P<comment>(?:(?!-->).)*?)\s*-->[ ]*$"
    r"|^(?P<prose>[^\n]*\S[^\n]*)$",
    re.MULTILINE | re.DOTALL,
)


class PageError(Exception):
    """A page is malformed, or one of its examples doesn't do what the page says."""

    def __init__(self, line: int, message: str) -> None:
        super().__init__(f"{line}: {message}")


@dataclass
class Step:
    """A block or a hidden command. `line` is the page's line on which its code begins."""

    line: int
    language: str = "sh"
    code: str = ""
    flags: set[str] = field(default_factory=set)
    file: str | None = None
    expected: list[str] | None = None


@dataclass
class Page:
    nodes: int | None = None
    """The size of the cluster that the runner starts. `None` if the page doesn't ask to be run."""
    needs: list[str] = field(default_factory=list)
    steps: list[Step] = field(default_factory=list)


@dataclass
class Block:
    """A block as the reader sees it. `line` is the page's line on which its code begins."""

    line: int
    language: str
    code: str
    is_skipped: bool


def blocks_of(text: str) -> list[Block]:
    blocks = []
    is_skipped = False
    for token in _TOKEN.finditer(text):
        if token["fence"]:
            line = text.count("\n", 0, token.start()) + 2
            blocks.append(Block(line, token["language"].strip(), textwrap.dedent(token["code"]), is_skipped))
        is_skipped = token["comment"] is not None and (is_skipped or token["comment"].startswith("skip, "))

    return blocks


def prose_of(text: str) -> str:
    """Returns a page without its blocks and without the comments for the runner."""
    return "\n".join(token["prose"] for token in _TOKEN.finditer(text) if token["prose"])


def replace_in_code(text: str, old: str, new: str) -> str:
    """Replaces `old` within the blocks and the hidden commands of a page."""

    def replaced(token: re.Match[str]) -> str:
        if token["fence"]:
            start, end = token.span("code")
        elif (token["comment"] or "").startswith("run "):
            start, end = token.span("comment")
            start += len("run ")
        else:
            return token[0]
        return text[token.start() : start] + text[start:end].replace(old, new) + text[end : token.end()]

    return _TOKEN.sub(replaced, text)


def parse(text: str) -> Page:
    parser = _Parser()
    for token in _TOKEN.finditer(text):
        line = text.count("\n", 0, token.start()) + 1
        if token["fence"]:
            parser.block(line, token["language"].strip(), textwrap.dedent(token["code"]))
        elif token["comment"] is not None:
            parser.comment(line, token["comment"])
        else:
            parser.prose(line, token["prose"])

    return parser.finish()


class _Parser:
    def __init__(self) -> None:
        self.page = Page()
        # The comments that wait for their block, with their lines.
        self.pending: dict[str, int] = {}
        # The step whose output a `text` block at this place would show.
        self.previous: Step | None = None
        self.first_instruction: int | None = None
        self.first_misleading_block: int | None = None

    def comment(self, line: int, text: str) -> None:
        self.previous = None
        is_skip = re.match(r"skip, \S", text)
        if not is_skip:
            self.first_instruction = self.first_instruction or line

        if text in NODES:
            if self.page.nodes is not None:
                raise PageError(line, "the page already has a comment `test: page`")
            self.page.nodes = NODES[text]
        elif text.startswith("needs "):
            self.page.needs += text.split()[1:]
        elif text.startswith("run "):
            self.page.steps.append(Step(line, code=text.removeprefix("run ")))
        elif is_skip or text in FLAGS or re.fullmatch(r"file \S+", text):
            self.pending[text] = line
        else:
            known = [*NODES, *sorted(FLAGS), "needs PROGRAM...", "run COMMAND", "file NAME", "skip, REASON"]
            raise PageError(line, f"unknown comment `test: {text}`; the known ones are: {'; '.join(known)}")

    def block(self, line: int, language: str, code: str) -> None:
        comments = set(self.pending)
        previous = self.previous
        self.pending = {}
        self.previous = None
        if len(comments) > 1 and comments != {"retry", "fails"}:
            raise PageError(line, f"these comments can't be combined: {'; '.join(sorted(comments))}")

        comment = min(comments, default="")
        if comment.startswith("skip"):
            return
        if comment.startswith("file "):
            self.page.steps.append(Step(line + 1, language, code, file=comment.removeprefix("file ")))
        elif language in RUN_LANGUAGES:
            self.previous = Step(line + 1, language, code, flags=comments)
            self.page.steps.append(self.previous)
        elif comments:
            raise PageError(line, f"`test: {comment}` needs an `sh` or `python` block, but this one is `{language}`")
        elif language == "text" and previous:
            previous.expected = lines_of(code)
        elif language in MISLEADING_LANGUAGES:
            self.first_misleading_block = self.first_misleading_block or line

    def prose(self, line: int, text: str) -> None:
        self.previous = None
        self.refuse_pending_comments()
        if re.search(r"<!--\s*tests?\b", re.sub(r"`[^`]*`", "", text), re.IGNORECASE):
            raise PageError(line, "write the comment as `<!-- test: ... -->`, on a line of its own")

    def refuse_pending_comments(self) -> None:
        for text, line in self.pending.items():
            raise PageError(line, f"`test: {text}` must stand directly before a block")

    def finish(self) -> Page:
        self.refuse_pending_comments()
        if self.page.nodes is None:
            if self.first_instruction:
                raise PageError(self.first_instruction, "nothing runs, because the page lacks `<!-- test: page -->`")
        elif self.first_misleading_block:
            raise PageError(self.first_misleading_block, "label this block `sh` or `python`, or skip it with a reason")
        elif not self.page.steps:
            raise PageError(self.first_instruction or 1, "the page has nothing to run")

        return self.page


def lines_of(output: str) -> list[str]:
    """Splits an output into lines. It drops what a reader can't see: trailing blanks, and empty lines at both ends."""
    return "\n".join(line.rstrip() for line in output.splitlines()).strip("\n").splitlines()


def matches(expected: list[str], actual: list[str]) -> bool:
    """Tells whether `actual` is the whole expected output, in order."""
    # The numbers of actual lines that the expected lines so far can account for.
    ends = {0}
    for pattern in expected:
        if pattern.strip() == WILDCARD:
            ends = set(range(min(ends), len(actual) + 1))
        else:
            ends = {end + 1 for end in ends if end < len(actual) and _line_matches(pattern, actual[end])}
        if not ends:
            return False

    return len(actual) in ends


def missing_lines(expected: list[str], actual: list[str]) -> list[str]:
    """Returns the expected lines that `actual` lacks, in any order. Each actual line counts only once."""
    unused = list(actual)
    missing = []
    # Exact and long lines choose first, so that a wildcard doesn't take the only line that fits another.
    for pattern in sorted(expected, key=lambda it: (WILDCARD in it, -len(it))):
        if pattern.strip() == WILDCARD:
            continue
        found = next((line for line in unused if _line_matches(pattern, line)), None)
        if found is None:
            missing.append(pattern)
        else:
            unused.remove(found)

    return missing


def difference(expected: list[str], actual: list[str]) -> str:
    """Returns a diff, in which a line that fits a wildcard counts as unchanged."""
    patterns = [it for it in expected if it.strip() != WILDCARD]
    shown = [
        line if line in patterns else next((it for it in patterns if _line_matches(it, line)), line) for line in actual
    ]
    return "\n".join(difflib.unified_diff(expected, shown, "the page", "the output", lineterm=""))


def _line_matches(pattern: str, line: str) -> bool:
    # A table's columns are as wide as their values, so a gap of two or more blanks matches any such gap.
    columns = [".*".join(map(re.escape, it.split(WILDCARD))) for it in re.split(r"(?<=\S) {2,}", pattern)]
    return re.fullmatch(" {2,}".join(columns), line) is not None
