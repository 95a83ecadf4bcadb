"""Sagas with steps in all languages, while leaders and workers are killed."""

from pathlib import Path

from programs import LANGUAGES, TIMEOUT, Program, Programs
from quorate import Client, Step
from quorate.testing import DevCluster


def worker(programs: Programs, position: int) -> Program:
    """Starts the worker of a step. Each step is named after its language."""
    return programs.start(LANGUAGES[position], "saga", LANGUAGES[position], *LANGUAGES[:position][-1:])


def test_a_saga_with_a_step_in_each_language_ends_once_although_workers_and_the_leader_are_killed(
    programs: Programs, quorate_client: Client, quorate_cluster: DevCluster, tmp_path: Path
) -> None:
    bus, ids = quorate_client.bus("shop", "till"), list[str]()
    saga = bus.create_saga("order", [Step(it, undo=it, attempts=4, timeout=2) for it in LANGUAGES])

    def start_more(gate: Path = tmp_path) -> None:
        for _ in range(6):
            ids.append(f"order-{len(ids)}")
            bus.start_saga(saga, ids[-1], {"fail": LANGUAGES[-1] if len(ids) % 3 == 0 else "", "gate": str(gate)})

    start_more()
    workers = [worker(programs, position) for position in range(len(LANGUAGES))]
    workers[-1].wait_for_lines(1)
    try:
        start_more()
        quorate_cluster.cli("dev", "kill", "leader", "--topic", "shop.sagas")
        # The first worker is certain to die during an attempt.
        start_more(tmp_path / "gate")
        workers[0].until(lambda: any(f"{id} do:{LANGUAGES[0]}" in workers[0].lines for id in ids[-6:]))
        calls = [line for program in workers for line in program.kill()]
        (tmp_path / "gate").touch()
        workers = [worker(programs, position) for position in range(len(LANGUAGES))]
        start_more()
        ended = [bus.execute_saga(saga, id, timeout=TIMEOUT) for id in ids]
    finally:
        quorate_cluster.cli("dev", "restart", "all")
    calls += [line for program in workers for line in program.stop()]

    for state in ended:
        history = [event.json() for event in quorate_client.streams("shop.sagas").read(state.id)[0]]
        turns = [it for it in history if not it["claimed"]]
        assert [it["turn"] for it in turns] == list(range(len(turns)))
        assert [it["status"] for it in turns if it["status"] in ("completed", "compensated")] == [state.status]
        undone = {it for it in LANGUAGES if f"{state.id} undo:{it}" in calls}
        if state.input()["fail"]:
            assert (state.status, undone) == ("compensated", set(LANGUAGES)), history
        else:
            assert (state.status, undone) == ("completed", set()), history
            assert state.result(LANGUAGES[-1]).split() == LANGUAGES
    assert any("no outcome" in event.text for event in quorate_client.reader("shop.sagas", stop_at_end=True))


def test_a_success_is_not_compensated_because_the_leader_died(
    programs: Programs, quorate_client: Client, quorate_cluster: DevCluster, tmp_path: Path
) -> None:
    """Each step has one attempt. The leader dies while some attempts run, and others are being claimed or reported."""
    bus, ids = quorate_client.bus("shop", "till"), list[str]()
    sagas = [bus.create_saga("order", [Step(it, undo=it, attempts=1, timeout=60)]) for it in LANGUAGES]

    def start(count: int, gate: Path) -> None:
        for saga in sagas * count:
            ids.append(f"order-{len(ids)}")
            bus.start_saga(saga, ids[-1], {"fail": "", "gate": str(gate)})

    start(2, tmp_path / "gate")
    workers = [programs.start(it, "saga", it) for it in LANGUAGES]
    for program in workers:
        program.wait_for_lines(2)
    start(10, tmp_path)
    try:
        quorate_cluster.cli("dev", "kill", "leader", "--topic", "shop.sagas")
        (tmp_path / "gate").touch()
        start(2, tmp_path)
        assert [bus.execute_saga(sagas[0], id, timeout=TIMEOUT).failure for id in ids] == [None] * len(ids)
    finally:
        quorate_cluster.cli("dev", "restart", "all")
    assert sorted(line.split()[0] for program in workers for line in program.stop()) == sorted(ids)
