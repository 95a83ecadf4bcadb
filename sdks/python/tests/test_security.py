"""A closed cluster with TLS."""

import io
import json
import os
import subprocess
import tomllib
from collections.abc import Iterator
from dataclasses import replace
from importlib.resources import files
from pathlib import Path
from queue import Queue

import pytest
from waiting import TIMEOUT, fails, texts, until

from quorate import Client, QuorateError, Tls, v1
from quorate.testing import DevCluster


@pytest.fixture(scope="module")
def closed() -> Iterator[DevCluster]:
    with DevCluster(secure=True) as cluster, cluster.client() as admin:
        admin.topics.create("books")
        admin.topics.create("secrets")
        yield cluster


def create_key(cluster: DevCluster, name: str, role: str, pattern: str = "books") -> str:
    with cluster.client() as admin:
        grant = v1.Grant(caller=f"key:{name}", role=role, pattern=pattern)
        secret = admin.call(v1.CreateKeyRequest(name=name), v1.CreateKeyResponse).secret
        admin.call(v1.GrantRoleRequest(grant=grant), v1.GrantRoleResponse)
    return secret


def test_the_environment_configures_tls_and_the_key(closed: DevCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in closed.env.items():
        monkeypatch.setenv(name, value)
    with Client() as client:
        assert client.call(v1.WhoAmIRequest(), v1.WhoAmIResponse).caller == "key:admin"


def test_a_role_is_enough_for_its_work_and_allows_no_more(closed: DevCluster) -> None:
    with Client(closed.servers, key=create_key(closed, "writer", "publisher"), tls=closed.tls) as writer:
        writer.publish("books", "Emma")
        with fails("PERMISSION_DENIED"):
            writer.publish("secrets", "x")
        with fails("PERMISSION_DENIED"):
            texts(writer, "books")
        with fails("PERMISSION_DENIED"):
            writer.replier("secrets").start(print)
    with Client(closed.servers, key=create_key(closed, "reader", "reader"), tls=closed.tls) as reader:
        assert texts(reader, "books") == ["Emma"]
    with closed.client() as admin:
        admin.subscriptions.create("books", "books", start="earliest")
    with Client(closed.servers, key=create_key(closed, "worker", "subscriber"), tls=closed.tls) as worker:
        delivery = next(worker.subscriber("books"))
        assert (delivery.text, delivery.publisher_id) == ("Emma", "key:writer")


def test_a_worker_needs_no_permission_on_the_topic_for_the_blob_of_its_delivery(closed: DevCluster) -> None:
    with closed.client() as admin:
        admin.subscriptions.create("scans", "secrets")
        admin.blobs.publish("secrets", b"pages")
    key, content = create_key(closed, "scanner", "subscriber", "scans"), io.BytesIO()
    with Client(closed.servers, key=key, tls=closed.tls) as worker:
        delivery = next(worker.subscriber("scans"))
        worker.blobs.read(delivery, content)
        assert (content.getvalue(), delivery.publisher_id) == (b"pages", "key:admin")
        with fails("PERMISSION_DENIED"):
            worker.blobs.read(delivery.message_id, content)


def test_a_missing_or_wrong_key_is_refused(closed: DevCluster) -> None:
    for key in (None, "wrong"):
        with Client(closed.servers, key=key, tls=closed.tls) as client, fails("UNAUTHENTICATED"):
            client.topics.list()


def test_a_replaced_key_file_is_reread_after_a_refusal(closed: DevCluster, tmp_path: Path) -> None:
    file, new = tmp_path / "key", create_key(closed, "new", "reader")
    file.write_text(create_key(closed, "old", "reader") + "\n", encoding="utf-16")
    with Client(closed.servers, key_file=file, tls=closed.tls) as client, closed.client() as admin:
        assert client.call(v1.WhoAmIRequest(), v1.WhoAmIResponse).caller == "key:old"
        file.write_text(new)
        admin.call(v1.RevokeKeyRequest(name="old"), v1.RevokeKeyResponse)
        assert client.call(v1.WhoAmIRequest(), v1.WhoAmIResponse).caller == "key:new"


def test_a_certificate_must_be_trusted_and_have_the_expected_name(closed: DevCluster) -> None:
    assert closed.tls
    for tls in (Tls(), replace(closed.tls, server_name="other.invalid")):
        with Client(closed.servers, key_file=closed.key_file, tls=tls) as client, fails("UNREACHABLE") as raised:
            client.topics.list()
        assert any(word in raised.value.message.lower() for word in ("certificate", "verif")), raised.value


def test_a_key_needs_tls_for_another_machine() -> None:
    # The constructor makes no connection.
    with pytest.raises(ValueError, match="only over TLS"):
        Client("broker.invalid:50051", key="secret")


def test_a_new_connection_uses_the_current_tls_files(closed: DevCluster, tmp_path: Path) -> None:
    file = tmp_path / "ca.pem"
    file.write_bytes(files("grpc").joinpath("_cython/_credentials/roots.pem").read_bytes())

    def connects() -> bool:
        try:
            return bool(client.topics.list())
        except QuorateError:
            return False

    with Client(closed.servers, key_file=closed.key_file, tls=Tls(file), timeout=1) as client:
        assert not connects()
        file.write_text(Path(closed.env["QUORATE_CA_FILE"]).read_text())
        until(connects)


@pytest.mark.parametrize("content", [b"", b"0\x82\x01\xff"], ids=["empty", "DER"])
def test_a_ca_file_without_pem_is_named_in_the_error(closed: DevCluster, tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "wrong.crt"
    file.write_bytes(content)
    with (
        pytest.raises((QuorateError, ValueError), match=r"wrong\.crt: contains no certificate; expected PEM"),
        Client(closed.servers, key_file=closed.key_file, tls=Tls(file), timeout=1) as client,
    ):
        client.topics.list()


def test_a_key_function_that_hangs_does_not_outlast_the_timeout(closed: DevCluster) -> None:
    keys = Queue[str]()
    try:
        with Client(closed.servers, key=keys.get, tls=closed.tls, timeout=0.1) as client, fails("UNREACHABLE"):
            client.topics.list()
    finally:
        keys.put("late")


def test_a_key_function_is_called_again_after_a_refusal(closed: DevCluster) -> None:
    keys = [create_key(closed, "first", "reader")]
    with Client(closed.servers, key=lambda: keys[-1], tls=closed.tls) as client, closed.client() as admin:
        assert client.call(v1.WhoAmIRequest(), v1.WhoAmIResponse).caller == "key:first"
        keys.append(create_key(closed, "second", "reader"))
        admin.call(v1.RevokeKeyRequest(name="first"), v1.RevokeKeyResponse)
        assert client.call(v1.WhoAmIRequest(), v1.WhoAmIResponse).caller == "key:second"
        admin.call(v1.RevokeKeyRequest(name="second"), v1.RevokeKeyResponse)
        with fails("UNAUTHENTICATED"):
            client.topics.list()


def test_the_error_of_a_key_function_is_reported(closed: DevCluster) -> None:
    def fetch_token() -> str:
        raise OSError("the provider is down")

    with Client(closed.servers, key=fetch_token, tls=closed.tls, timeout=2) as client, fails("UNREACHABLE") as raised:
        client.topics.list()
    assert "OSError: the provider is down" in raised.value.message


def test_a_sender_may_ask_about_and_cancel_only_its_own_tasks(closed: DevCluster) -> None:
    with closed.client() as admin:
        foreign = admin.bus("shop", "till").submit_task("mail", 1)
    with Client(closed.servers, key=create_key(closed, "till", "publisher", "shop.*"), tls=closed.tls) as sender:
        bus = sender.bus("shop", "till")
        own = sender.publish("shop.tasks", 2, attributes={"task": "mail"}).message_id
        assert bus.task_status(own).state == "waiting"
        assert bus.cancel_task(own)
        for call in (bus.task_status, bus.cancel_task):
            with fails("PERMISSION_DENIED"):
                call(foreign)


def test_a_schedule_publishes_as_its_creator_until_a_revocation(closed: DevCluster) -> None:
    with closed.client() as admin:
        admin.topics.create("clock.ticks")
        with Client(closed.servers, key=create_key(closed, "clock", "owner", "clock.*"), tls=closed.tls) as creator:
            assert creator.schedules.put("clock.tick", "clock.ticks", interval=1).owner == "key:clock"
        assert next(admin.reader("clock.ticks")).publisher_id == "key:clock"
        admin.call(v1.RevokeRoleRequest(caller="key:clock", role="owner"), v1.RevokeRoleResponse)
        assert "topics.publish" in admin.schedules.get("clock.tick").status.problem
        taken_over = admin.schedules.put("clock.tick", "clock.ticks", interval=1)
        assert taken_over.owner == "key:admin"
        until(lambda: not admin.schedules.get("clock.tick").status.problem)
        admin.topics.delete("clock.ticks")


def test_a_repeated_creation_of_a_key_replaces_only_its_own_secret(closed: DevCluster) -> None:
    def caller(secret: str) -> str:
        with Client(closed.servers, key=secret, tls=closed.tls) as client:
            return client.call(v1.WhoAmIRequest(), v1.WhoAmIResponse).caller

    with closed.client() as admin:
        requests = [v1.CreateKeyRequest(name="kiosk", request_id=id) for id in ("other", "retried", "retried")]
        other, lost, retried = [admin.call(request, v1.CreateKeyResponse).secret for request in requests]
    assert [caller(other), caller(retried)] == ["key:kiosk", "key:kiosk"]
    with fails("UNAUTHENTICATED"):
        caller(lost)


def test_an_invitation_expires_and_lasts_at_most_30_days(closed: DevCluster, tmp_path: Path) -> None:
    def invite(valid_ms: int) -> str:
        with closed.client() as admin:
            return admin.call(v1.CreateInvitationRequest(valid_ms=valid_ms), v1.CreateInvitationResponse).invitation

    limit_ms = 30 * 86_400_000
    assert invite(limit_ms)
    with fails("INVALID_ARGUMENT"):
        invite(limit_ms + 1)

    # Storing the invitation and starting a node take longer than this millisecond.
    (tmp_path / "invitation").write_text(invite(1))
    config = Path(json.loads(closed.cli("dev", "status", "--output", "json"))["config"])
    settings = [f"listen.{name}=127.0.0.1:0" for name in ("client", "peer", "metrics")]
    settings += [f"node.data_dir={tmp_path / 'data'}", f"cluster.invitation_file={tmp_path / 'invitation'}"]
    command = [os.environ["QUORATE_BIN"], "server", "--join", tomllib.loads(config.read_text())["listen"]["peer"]]
    command += [f"--set={setting}" for setting in settings]
    joined = subprocess.run(command, env={}, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert joined.returncode == 1 and "INVITATION_INVALID" in joined.stderr, joined.stderr
