"""Plants one change in a copy of a release, and compares the copy with the original."""

from pathlib import Path

import pytest

import exceptions
import names
from releases import RELEASES, Failure, Release
from shapes import Names, breaks

RELEASE = Release("0.3.0", "a5b0f98")

TOPIC, CLI, SETTINGS = "proto/quorate/v1/topic.proto", "docs/reference/cli.md", "docs/reference/configuration.md"
PYTHON, RUST = "sdks/python/src/quorate", "crates/client/src"

# The reader, the file, a text in it, its replacement, and a part of the expected complaint. "": there is none.
CHANGES = [
    ("RPCs", TOPIC, "service TopicService", "service Topics", "service quorate.v1.TopicService is gone"),
    ("RPCs", TOPIC, "rpc DeleteTopic(", "rpc Drop(", "RPC quorate.v1.TopicService.DeleteTopic is gone"),
    ("RPCs", TOPIC, "returns (ListTopicsR", "returns (stream ListTopicsR", "ListTopics has changed"),
    ("RPCs", TOPIC, "DeleteTopicResponse", "Dropped", "message quorate.v1.DeleteTopicResponse is gone"),
    ("RPCs", TOPIC, "string name = 1;", "string title = 1;", "field quorate.v1.Topic.name is gone"),
    ("RPCs", TOPIC, "string name = 1;", "string name = 99;", "from `string name = 1` to `string name = 99`"),
    ("RPCs", TOPIC, "string name = 1;", "bytes name = 1;", "from `string name = 1` to `bytes name = 1`"),
    ("RPCs", TOPIC, "string name = 1;", "string name = 1; bool new = 99;", ""),
    ("RPCs", TOPIC, '"/v1/topics"', '"/v2/topics"', "has lost the route GET /v1/topics"),
    ("RPCs", "proto/quorate/v1/schema.proto", "SCHEMA_TYPE_AVRO", "AVRO", "SchemaType.SCHEMA_TYPE_AVRO is gone"),
    ("commands", CLI, "### quorate topic create\n", "### quorate topic make\n", "command quorate topic create is gone"),
    ("commands", CLI, "  --ca-file <FILE>", "  --ca <FILE>", "flag quorate --ca-file is gone"),
    ("commands", CLI, "  --ca-file <FILE>", "  --ca <FILE>\n          [alias: --ca-file]", ""),
    ("commands", CLI, "  -o, --output", "      --output", "flag quorate -o is gone"),
    ("commands", CLI, "  --tls\n", "  --tls <MODE>\n", "--tls has lost its use without a value"),
    ("commands", CLI, "- raw: ", "- bare: ", "flag quorate --output has lost the value raw"),
    ("commands", CLI, "avro, protobuf, json]", "avro, json]", "has lost the value protobuf"),
    ("commands", CLI, "[env: QUORATE_SERVER=]", "", "--server has lost the variable QUORATE_SERVER"),
    ("commands", CLI, "List topics [alias: list]", "List topics", "command quorate topic list is gone"),
    ("commands", CLI, "topic ls [OPTIONS]", "topic ls [OPTIONS] --all", "has gained the required flag --all"),
    ("commands", CLI, "topic ls [OPTIONS]", "topic ls [OPTIONS] <A>", "has gained the required argument #1"),
    ("settings", SETTINGS, "## node.host\n", "## node.name\n", "setting node.host is gone"),
    ("settings", SETTINGS, "Values: text", "Values: 1 to 2", "node.host has changed from `text` to `number`"),
    ("settings", SETTINGS, "1 to 65535", "1 to 100", "setting node.id has narrowed its range"),
    ("settings", SETTINGS, "1 to 65535", "0 to 65536", ""),
    ("settings", SETTINGS, "`human`, `json`", "`human`", "has lost the value json"),
    ("metrics", "docs/reference/metrics.md", "_access_open`", "_open`", "metric quorate_access_open is gone"),
    ("metrics", "docs/reference/metrics.md", "_open` | gauge", "_open` | counter", "from `gauge` to `counter`"),
    ("metrics", "crates/broker/src/metrics.rs", '"access_open"', '"open"', "metric quorate_access_open is gone"),
    ("errors", "docs/reference/errors.md", "| `NO_LEADER`", "| `LEADERLESS`", "reason NO_LEADER is gone"),
    ("Python", f"{PYTHON}/__init__.py", '    "Tls",\n', "", "Python quorate.Tls is gone"),
    ("Python", f"{PYTHON}/_blocking.py", "    compact = ", "    _compact = ", "quorate.Topics.compact is gone"),
    ("Python", f"{PYTHON}/testing.py", "self.env", "self._env", "DevCluster.env is gone"),
    ("Python", f"{PYTHON}/testing.py", "secure: bool = False, ", "", "DevCluster.__init__(secure) is gone"),
    ("Python", f"{PYTHON}/testing.py", "secure: bool = False", "secure: bool", "the required parameter secure"),
    ("Python", f"{PYTHON}/testing.py", "nodes: int = 1, *", "*, nodes: int = 1", "(nodes) has lost its position 1"),
    ("Python", f"{PYTHON}/testing.py", "nodes: int = 1", "nodes: str = 1", "(nodes) has lost the type int"),
    ("Python", f"{PYTHON}/testing.py", "nodes: int = 1", "nodes: int | None = None, new: int = 0", ""),
    ("Python", f"{PYTHON}/testing.py", "str) -> str:", "str) -> bytes:", "cli() has gained the result bytes"),
    ("Go", "sdks/go/quoratetest/cluster.go", "func Secure(", "func secure(", "quoratetest.Secure is gone"),
    ("Go", "sdks/go/quoratetest/cluster.go", ") Env()", ") env()", "quoratetest.Cluster.Env is gone"),
    ("Go", "sdks/go/quoratetest/cluster.go", "KeyFile, CAFile string", "KeyFile string", "Cluster.CAFile is gone"),
    ("Go", "sdks/go/quoratetest/cluster.go", "(count int)", "(count uint)", "WithNodes has changed"),
    ("Go", "sdks/go/quoratetest/cluster.go", "(count int)", "(nodes int)", ""),
    ("Go", "sdks/go/quoratetest/cluster.go", "settings", "options", ""),
    ("Go", "sdks/go/reasons.go", "ErrNoLeader", "ErrLeaderless", "Go quorate.ErrNoLeader is gone"),
    ("Rust", f"{RUST}/lib.rs", "pub use zones::Zones;", "", "Rust quorate_client::Zones is gone"),
    ("Rust", f"{RUST}/archive.rs", "pub fn archive", "pub(crate) fn archive", "Client::archive is gone"),
    ("Rust", f"{RUST}/archive.rs", "(&self) -> Archive", "(self) -> Archive", "Client::archive has changed"),
    ("Rust", f"{RUST}/archive.rs", "(&self) -> Archive", "(&self) -> crate::Archive", ""),
    ("Rust", f"{RUST}/archive.rs", "(Debug, Clone)", "(Debug)", "Archive: Clone is gone"),
    ("Rust", f"{RUST}/archive.rs", "    export_blob ", "    blob ", "Archive::export_blob is gone"),
    ("Rust", f"{RUST}/access.rs", "pub used:", "used:", "QuotaInfo.used is gone"),
    ("Rust", f"{RUST}/access.rs", "struct QuotaInfo {", "struct QuotaInfo { pub new: u8,", ""),
    ("Rust", f"{RUST}/access.rs", "struct Grant {", "struct Grant { pub new: u8,", "Grant has gained the field new"),
    ("Rust", f"{RUST}/access.rs", "struct Grant {", "struct Grant { new: u8,", "Grant has lost its exhaustiveness"),
    ("Rust", "crates/types/src/reason.rs", "    NoLeader ", "    Leaderless ", "Reason::NoLeader is gone"),
    ("Rust", "crates/types/src/reason.rs", "\nreasons! {", '\nreasons! { New "NEW" ABORTED No Move "" ""', ""),
    ("Rust", "crates/types/src/reason.rs", "enum Executed {", "enum Executed { Yes,", "has gained the variant Yes"),
]


@pytest.fixture(scope="session")
def copy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return RELEASE.extract(tmp_path_factory.mktemp("release"), names.SOURCES)


@pytest.fixture(scope="session")
def originals(copy: Path) -> dict[str, Names]:
    return {subject: reader(copy) for subject, reader in names.READERS.items()}


@pytest.mark.parametrize(("subject", "file", "old", "new", "expected"), CHANGES)
def test_only_a_breaking_change_is_reported(
    copy: Path, originals: dict[str, Names], subject: str, file: str, old: str, new: str, expected: str
) -> None:
    text = (copy / file).read_text()
    assert old in text
    (copy / file).write_text(text.replace(old, new))
    try:
        found = "\n".join(breaks(originals[subject], names.READERS[subject](copy)))
    finally:
        (copy / file).write_text(text)
    assert expected in found if expected else not found


def test_a_complaint_names_the_releases_and_needs_an_exact_exception(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    changes: list[str] = []
    # The copy lacks the names that later releases have added.
    monkeypatch.setattr(names, "RELEASES", RELEASES[: RELEASES.index(RELEASE) + 1])
    monkeypatch.setattr(exceptions, "load", lambda: exceptions.Exceptions([], changes))
    page = RELEASE.extract(tmp_path, names.SOURCES) / SETTINGS
    page.write_text(page.read_text().replace("## node.host\n", "## node.name\n"))
    with pytest.raises(Failure):
        names.main(tmp_path)
    assert "setting node.host is gone; released in 0.2.0 (e827e83) and 0.3.0 (a5b0f98)" in capsys.readouterr().out
    changes += ["setting node.host is gone", "setting node.id is gone"]
    with pytest.raises(Failure, match="`setting node.id is gone` matches no change"):
        names.main(tmp_path)


def test_a_missing_commit_is_explained(tmp_path: Path) -> None:
    with pytest.raises(Failure, match="git knows no commit 0000000.*shallow clone"):
        Release("0.0.1", "0000000").extract(tmp_path)
