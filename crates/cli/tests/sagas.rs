//! The bus: requests, events, tasks, and sagas that finish despite killed workers and leaders.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::support::{Cluster, Running, eventually, page};
use futures::future::join_all;
use quorate_client::{
    Bus, BusSettings, EventOptions, Expected, Message, MessageQuery, Reason, Saga, SagaState, SagaStatus,
    SubmitOptions, step,
};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

/// Orders for which the services have reserved, charged and shipped.
#[derive(Default)]
struct World {
    reserved: Mutex<BTreeSet<u64>>,
    charged: Mutex<BTreeSet<u64>>,
    shipped: Mutex<BTreeSet<u64>>,
}

impl World {
    /// Starts a worker for all steps on a separate runtime, which the test can kill while it works.
    fn worker(self: &Arc<Self>, cluster: &Cluster) -> Runtime {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let world = Arc::clone(self);
        runtime.block_on(async move {
            let bus = Bus::open(cluster.client(), "shop", "orders").await.unwrap();

            let reserving = Arc::clone(&world);
            let releasing = Arc::clone(&world);
            let charging = Arc::clone(&world);
            let refunding = Arc::clone(&world);
            bus.register_action_handler("reserve", move |order: u64, _| {
                reserving.reserved.lock().insert(order);
                async {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                    Ok::<_, String>("shelf 3")
                }
            })
            .unwrap();
            bus.register_compensate_handler("release", move |order: u64, _| {
                releasing.reserved.lock().remove(&order);
                async { Ok::<_, String>(()) }
            })
            .unwrap();

            bus.register_action_handler("charge", move |order: u64, _| {
                charging.charged.lock().insert(order);
                async move { if order.is_multiple_of(5) { Err("no money") } else { Ok(()) } }
            })
            .unwrap();
            bus.register_compensate_handler("refund", move |order: u64, _| {
                refunding.charged.lock().remove(&order);
                async { Ok::<_, String>(()) }
            })
            .unwrap();
            bus.register_action_handler("ship", move |order: u64, call| {
                world.shipped.lock().insert(order);
                async move { call.result::<String>("reserve").map(|shelf| format!("from {shelf}")) }
            })
            .unwrap();

            bus.start().await.unwrap();
        });
        runtime
    }
}

fn order(bus: &Bus) -> Saga {
    // Allow more attempts than there are worker kills.
    let steps = [step("reserve").undo("release"), step("charge").undo("refund"), step("ship")];
    let steps = steps.map(|step| step.attempts(6).timeout(Duration::from_secs(1)));
    bus.create_saga("order", steps).unwrap()
}

const ORDERS: u64 = 200;

#[test]
fn sagas_finish_while_workers_and_leaders_are_killed() {
    let cluster = Cluster::start(3);
    let world = Arc::new(World::default());
    let mut workers = vec![world.worker(&cluster), world.worker(&cluster)];

    let runtime = Runtime::new().unwrap();
    let bus = runtime.block_on(async { Bus::open(cluster.client(), "shop", "till").await.unwrap() });
    let saga = order(&bus);
    let all = {
        let bus = bus.clone();
        let saga = saga.clone();
        runtime.spawn(async move {
            let execute = |number: u64| {
                let bus = &bus;
                let saga = &saga;
                async move {
                    tokio::time::sleep(Duration::from_millis(20 * number)).await;
                    bus.execute_saga(saga, &format!("order-{number}"), &number).await.unwrap()
                }
            };
            join_all((1..=ORDERS).map(execute)).await
        })
    };
    for round in 0..4 {
        eventually("more orders are shipped", || (world.shipped.lock().len() > 25 * round).then_some(()));
        workers.remove(0).shutdown_background();
        if round == 1 {
            cluster.run(&["dev", "kill", "leader"]).ok();
        }
        workers.push(world.worker(&cluster));
    }
    let ended = runtime.block_on(async { tokio::time::timeout(Duration::from_secs(120), all).await });
    let ended: Vec<SagaState> = ended.expect("all sagas end").unwrap();

    let paid: BTreeSet<u64> = (1..=ORDERS).filter(|number| !number.is_multiple_of(5)).collect();
    assert_only_paid_orders_are_done(&ended, &paid, &world);

    runtime.block_on(async {
        assert_each_step_ran_in_order(&cluster, &paid).await;

        // Executing a finished saga again returns its result without repeating it.
        let again = bus.execute_saga(&saga, "order-7", &7).await.unwrap();
        assert_eq!(again.status, SagaStatus::Completed);
        assert_eq!(bus.saga("order-10").await.unwrap().unwrap().status, SagaStatus::Compensated);
        assert!(bus.saga("nothing").await.unwrap().is_none());
        assert!(bus.start_saga(&saga, "", &7).await.unwrap_err().message().contains("1 to 100 bytes"));
    });
    workers.into_iter().for_each(Runtime::shutdown_background);
    saga_commands_show_the_outcomes(&cluster);
}

fn assert_only_paid_orders_are_done(ended: &[SagaState], paid: &BTreeSet<u64>, world: &World) {
    for state in ended {
        let number = state.input.as_u64().unwrap();
        if paid.contains(&number) {
            assert_eq!(state.status, SagaStatus::Completed, "{state:?}");
            assert_eq!(state.result::<String>("ship").unwrap(), "from shelf 3");
        } else {
            assert_eq!(state.status, SagaStatus::Compensated, "{state:?}");
            let failure = state.failure.as_ref().unwrap();
            assert_eq!((failure.action.as_str(), state.failures["do:charge"]), ("charge", 6));
        }
    }
    for done in [&world.reserved, &world.charged, &world.shipped] {
        assert_eq!(*done.lock(), *paid, "nothing stays done of what was undone");
    }
}

/// Reads the states that the sagas have stored. Checks that each state has only one successor, and that each saga went
/// through the expected steps.
async fn assert_each_step_ran_in_order(cluster: &Cluster, paid: &BTreeSet<u64>) {
    let events = cluster.client().messages().list(&MessageQuery::of("shop.sagas"), usize::MAX).await.unwrap();
    let mut steps: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut turns = BTreeSet::new();
    for event in events {
        let state: SagaState = event.json().unwrap();
        assert!(state.claimed || turns.insert((state.id.clone(), state.turn)), "{state:?}");
        if !state.claimed && state.failed_attempts == 0 {
            steps.entry(state.id.clone()).or_default().push(state.next());
        }
    }
    assert_eq!(steps.len() as u64, ORDERS);
    for (saga, mut steps) in steps {
        // A step appears twice if a worker has returned it without running it.
        steps.dedup();
        let number: u64 = saga["order-".len()..].parse().unwrap();
        let expected: &[&str] = if paid.contains(&number) {
            &["do:reserve", "do:charge", "do:ship", ""]
        } else {
            &["do:reserve", "do:charge", "undo:refund", "undo:release", ""]
        };
        assert_eq!(steps, expected, "{saga}");
    }
}

fn saga_commands_show_the_outcomes(cluster: &Cluster) {
    let stats = cluster.run(&["saga", "stats", "shop", "-o", "json"]).ok().object();
    assert_eq!(
        (&stats["completed"], &stats["compensated"], &stats["failures"]["charge"]),
        (&160.into(), &40.into(), &40.into())
    );
    assert!(cluster.run(&["saga", "get", "shop", "order-5"]).ok().text().contains("charge failed: "));
    assert!(!cluster.run(&["saga", "ls", "shop", "--idle", "1ms"]).ok().text().contains("order-"), "all have ended");
    cluster.run(&["saga", "get", "shop", "order-0"]).fails(1, &["no saga \"order-0\""]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_python_worker_executes_tasks_and_saga_steps() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let once = BusSettings { attempts: 1, ..BusSettings::default() };
    let bus = Bus::open_with(client.clone(), "shop", "orders", once).await.unwrap();
    bus.register_action_handler("reserve", |_: Value, _| async { Ok::<_, String>("shelf 3") }).unwrap();
    bus.register_compensate_handler("release", |_: Value, _| async { Ok::<_, String>(()) }).unwrap();
    bus.register_compensate_handler("refund", |_: Value, _| async { Ok::<_, String>(()) }).unwrap();
    bus.register_action_handler("ship", |_: Value, call| async move { call.result::<String>("charge") }).unwrap();
    bus.start().await.unwrap();
    let saga = order(&bus);
    bus.start_saga(&saga, "first", &json!({ "cents": 990 })).await.unwrap();

    let python = |role: &str| {
        let mut python = Command::new("python3");
        python.args(["-c", &page("docs/examples/bus_worker.py"), role]).env("QUORATE_SERVER", &cluster.node(1).client);
        Running(python.stdout(Stdio::piped()).spawn().unwrap())
    };
    bus.submit_task("send_mail", &json!({ "address": "ann@example.com" })).await.unwrap();
    bus.submit_task("send_mail", &json!({})).await.unwrap();
    let _charging = python("action");
    let mut mailing = python("task");
    let ended = async |id: &str, cents: u64| {
        let order = json!({ "cents": cents });
        let ended = tokio::time::timeout(Duration::from_secs(60), bus.execute_saga(&saga, id, &order));
        ended.await.expect("the program does its step").unwrap()
    };
    assert_eq!(ended("first", 990).await.result::<String>("ship").unwrap(), "paid");
    let failed = ended("second: 2/2", 1_000_000).await;
    assert_eq!(failed.status, SagaStatus::Compensated);
    assert_eq!(failed.failure.unwrap().error, "1000000 cents are too much");
    assert!(dead_letter(&cluster).contains("KeyError('address')"));
    mailing.0.kill().unwrap();
    assert_eq!(std::io::read_to_string(mailing.0.stdout.take().unwrap()).unwrap(), "mail to ann@example.com\n");
    let tasks = client.subscriptions().get("shop.task.send_mail").await.unwrap();
    assert_eq!(tasks.numbers().backlog_messages, 0, "the mail was acknowledged");
    bus.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn services_exchange_requests_events_and_tasks() {
    let cluster = Cluster::start(1);
    let once = BusSettings { attempts: 1, ..BusSettings::default() };
    let users = Bus::open_with(cluster.client(), "shop", "users", once).await.unwrap();
    let seen = Arc::new(Mutex::new(Vec::<String>::new()));
    let note = |service: &str| {
        let seen = Arc::clone(&seen);
        let service = service.to_owned();
        move |name: String| {
            seen.lock().push(format!("{service} {name}"));
            async { Ok::<_, String>(()) }
        }
    };
    users.register_request_handler("length", |name: String| async move { Ok::<_, String>(name.len()) }).unwrap();
    users.register_event_handler("registered", note("users")).unwrap();
    let twice = users.register_event_handler("registered", note("users")).unwrap_err();
    assert!(twice.message().contains("the event \"registered\""), "{twice}");
    users.start().await.unwrap();
    let mails = Bus::open(cluster.client(), "shop", "mails").await.unwrap();
    mails.register_event_handler("registered", note("mails")).unwrap();
    mails.register_task_handler("send", note("send")).unwrap();
    // Submit a task before its worker starts.
    users.submit_task("send", "early").await.unwrap();
    mails.start().await.unwrap();

    users.publish_event("registered", "ann").await.unwrap();
    mails.submit_task("send", "hello").await.unwrap();
    assert_eq!(mails.send_request::<usize>("length", "ann").await.unwrap(), 3);
    let wrong = mails.send_request::<usize>("length", &7).await.unwrap_err();
    assert!(wrong.message().contains("can't be read"), "{wrong}");
    let begun = std::time::Instant::now();
    while seen.lock().len() < 4 {
        assert!(begun.elapsed() < Duration::from_secs(20), "{seen:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let mut all = seen.lock().clone();
    all.sort();
    assert_eq!(all, ["mails ann", "send early", "send hello", "users ann"]);

    tasks_have_priorities_and_delays(&cluster, &users).await;

    users.submit_task("send", &7).await.unwrap();
    assert!(dead_letter(&cluster).contains("expected a string"));

    // Deleting the topic of the events deletes the subscriptions of the services, too.
    cluster.run(&["topic", "delete", "shop.events"]).ok();
    while !["users ben", "mails ben"].iter().all(|event| seen.lock().iter().any(|it| it == event)) {
        assert!(begun.elapsed() < Duration::from_secs(40), "{seen:?}");
        // A service misses the events from before it has its subscription again.
        users.publish_event("registered", "ben").await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    users.stop().await;
    mails.stop().await;
}

async fn tasks_have_priorities_and_delays(cluster: &Cluster, users: &Bus) {
    let now = SubmitOptions::default;
    let tomorrow = now().delay(Duration::from_secs(86_400));
    for (task, options) in [("tomorrow", tomorrow.priority(9)), ("normal", now()), ("urgent", now().priority(5))] {
        users.submit("print", task, options).await.unwrap();
    }
    let refused = users.submit("print", "x", now().priority(10)).await.unwrap_err();
    assert!(refused.message().contains("priority"), "{refused}");
    let printed = cluster.run(&["sub", "shop.task.print", "--count", "2", "-o", "raw"]).ok().text();
    assert_eq!(printed, "\"urgent\"\n\"normal\"\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_with_a_repeated_deduplication_id_and_key_is_stored_once() {
    let cluster = Cluster::start(1);
    let bus = Bus::open(cluster.client(), "shop", "till").await.unwrap();
    for (key, event) in [("ann", "first"), ("ann", "repeated"), ("bob", "other key")] {
        let options = EventOptions::default().key(key).deduplication_id("1");
        bus.publish_event_with("placed", event, options).await.unwrap();
    }

    let stored = cluster.run(&["read", "shop.events", "--exit", "-o", "raw"]).ok().text();
    assert_eq!(stored, "\"first\"\n\"other key\"\n");
    bus.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saga_state_with_an_invalid_position_is_dead_lettered() {
    let cluster = Cluster::start(1);
    let bus = Bus::open(cluster.client(), "shop", "orders").await.unwrap();
    bus.register_action_handler("reserve", |(), _| async { Ok::<_, String>(()) }).unwrap();
    bus.start().await.unwrap();
    let mut state = SagaState::default();
    state.id = "o".to_owned();
    state.steps = vec![step("reserve")];
    state.position = 7;
    let event = Message::new(serde_json::to_vec(&state).unwrap()).attribute("next", "do:reserve");
    cluster.client().streams("shop.sagas").append("o", Expected::Any, [event]).await.unwrap();
    assert!(dead_letter(&cluster).contains("position: 7"));
    bus.stop().await;
}

/// The reason of the first dead letter of the bus.
fn dead_letter(cluster: &Cluster) -> String {
    let first = || cluster.run(&["message", "ls", "shop.failed", "-o", "json"]).ok().objects().into_iter().next();
    eventually("there is a dead letter", first)["attributes"]["quorate.last_error"].to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_retries_and_skips_a_stuck_compensation() {
    let cluster = Cluster::start(1);
    let bus = Bus::open(cluster.client(), "shop", "orders").await.unwrap();
    bus.register_action_handler("reserve", |(), _| async { Ok::<_, String>(()) }).unwrap();
    bus.register_compensate_handler("release", |(), _| async { Ok::<_, String>(()) }).unwrap();
    bus.register_action_handler("charge", |(), _| async { Ok::<_, String>("x".repeat(1 << 20)) }).unwrap();
    bus.register_compensate_handler("refund", |(), _| async { Err::<(), _>("bank down") }).unwrap();
    let saga =
        bus.create_saga("order", [step("reserve").undo("release"), step("charge").undo("refund").attempts(2)]).unwrap();
    bus.start_saga(&saga, "o", &()).await.unwrap();
    let order = |what, id, reason| cluster.run(&["saga", what, "shop", id, "--reason", reason]);
    order("skip", "o", "why not").fails(1, &["only compensations"]);

    cluster.run(&["subscription", "delete", "shop.do.reserve"]).ok();
    // Neither the deleted subscription nor an invalid message in its stream stops the saga.
    let stray = Message::new("no state").attribute("next", "do:reserve");
    cluster.client().streams("shop.sagas").append("o", Expected::Any, [stray]).await.unwrap();
    bus.start().await.unwrap();
    assert!(dead_letter(&cluster).contains("can't be read as JSON"));
    let stuck = eventually("it is stuck", || {
        cluster.run(&["saga", "ls", "shop", "--stuck", "-o", "json"]).ok().objects().pop()
    });
    assert_eq!((&stuck["next"], &stuck["last_error"]), (&json!("undo:refund"), &json!("bank down")));
    assert!(stuck["failure"]["error"].as_str().unwrap().contains("the limit is 786432"), "{stuck}");
    let metrics = cluster.run(&["saga", "stats", "shop", "--since", "1h", "--prometheus"]).ok().text();
    for line in
        [r#"quorate_saga_stuck{bus="shop"} 1"#, r#"quorate_saga_failed_attempts{bus="shop",step="do:charge"} 2"#]
    {
        assert!(metrics.contains(line), "{metrics}");
    }

    let key = cluster.user().home().join("admin.key").display().to_string();
    cluster.line(&format!("access key create admin --role admin --on * --file {key}")).ok();
    cluster.line("access mode observed").ok();
    order("retry", "o", " ").fails(1, &["needs a reason"]);
    order("retry", "other", "again").fails(1, &["doesn't exist"]);
    assert!(order("retry", "o", "again").ok().text().contains("undo:refund retried"));
    order("skip", "o", "refunded by hand").ok();
    let ended = bus.execute_saga(&saga, "o", &()).await.unwrap();
    assert_eq!((ended.status, ended.compensations), (SagaStatus::Compensated, 1));
    let reasons: Vec<_> = ended.interventions.iter().map(|it| (it.skipped, it.reason.as_str())).collect();
    assert_eq!(reasons, [(false, "again"), (true, "refunded by hand")]);
    order("retry", "o", "again").fails(1, &["has ended"]);
    eventually("both interventions are audited", || {
        let events = cluster.line(&format!("--key-file {key} read _audit --from earliest --exit -o raw")).text();
        ["sagas.retry", "sagas.skip", "refunded by hand"].iter().all(|text| events.contains(text)).then_some(())
    });
    bus.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sagas_enforce_their_deadline_and_validate_their_settings() {
    let cluster = Cluster::start(1);
    let bus = Bus::open(cluster.client(), "shop", "till").await.unwrap();
    let saga = order(&bus).deadline(Duration::from_millis(200));
    let ended = bus.execute_saga(&saga, "late", &()).await.unwrap();
    assert_eq!(
        (ended.status, ended.failure.unwrap().error.as_str()),
        (SagaStatus::Compensated, "the saga's deadline has passed")
    );
    assert!(bus.start_saga(&saga, "large", &"x".repeat(800 << 10)).await.unwrap_err().is(Reason::MessageTooLarge));
    for (steps, why) in [
        (vec![], "1 to 100 steps"),
        (vec![step("a"); 2], "of its own"),
        (vec![step("a").timeout(Duration::MAX)], "12 h"),
    ] {
        assert!(bus.create_saga("wrong", steps).unwrap_err().message().contains(why), "{why}");
    }
    let idle =
        Bus::open_with(cluster.client(), "shop", "idle", BusSettings { concurrency: 0, ..BusSettings::default() });
    assert!(idle.await.is_err_and(|error| error.message().contains("concurrency is 0")));
}
