//! Sagas of three steps whose handlers are slow, fail and hang. Some sagas have a short deadline, and some are started
//! twice. Workers restart without waiting for their handlers, so their steps are redelivered while attempts are still
//! running.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_client::{Bus, BusSettings, Client, ClientError, Message, SagaCall, SagaState, step};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::transactions::{LAST_TIMEOUT, read};
use super::{RunState, Stage, set_up, until_ok};
use crate::history::{Action, Op, Phase};
use crate::world::World;

const TOPIC: &str = "shop.sagas";
const STEPS: [(&str, &str); 3] = [("reserve", "release"), ("charge", "refund"), ("ship", "recall")];
const STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// The metadata group, and the four topics of the bus.
pub const GROUPS: usize = 5;

/// Adds the processes.
pub fn start(world: &mut dyn World, course: &RunState) {
    world.client("setup", set_up(course.clone(), create).boxed());
    let (looking, looked) = watch::channel(());
    for process in ["w1", "w2"] {
        world.client(process, work(course.clone(), process, looked.clone()).boxed());
    }
    world.client("s1", begin(course.clone()).boxed());
    world.client("f1", read_finally(course.clone(), looking).boxed());
}

async fn create(course: RunState) -> Result<(), ClientError> {
    // Starting a handler creates the bus's topics.
    let bus = open(course.client()?).await?;
    bus.register_action_handler(STEPS[0].0, |(): (), _| async { Err::<(), _>("no saga has begun yet") })?;
    bus.start().await?;
    bus.stop().await;
    Ok(())
}

async fn open(client: Client) -> Result<Bus, ClientError> {
    Bus::open_with(client, "shop", "orders", BusSettings { stop_patience: Duration::ZERO, ..BusSettings::default() })
        .await
}

/// Runs all handlers until `looked` is closed.
async fn work(course: RunState, process: &'static str, mut looked: watch::Receiver<()>) {
    course.reached(Stage::Faults).await;
    let Ok(client) = course.client() else { return };
    loop {
        let bus = until_ok(|| open(client.clone())).await;
        for (position, (action, compensation)) in STEPS.into_iter().enumerate() {
            let handler = |undo| {
                let course = course.clone();
                move |(): (), call: SagaCall| {
                    attempt(course.clone(), process, Action::SagaAttempt { saga: call.saga_id, step: position, undo })
                }
            };
            bus.register_action_handler(action, handler(false)).expect("a new bus has no handlers");
            bus.register_compensate_handler(compensation, handler(true)).expect("a new bus has no handlers");
        }
        until_ok(|| bus.start()).await;
        let is_over = timeout(Duration::from_millis(fastrand::u64(3_000..20_000)), looked.changed()).await.is_ok();
        bus.stop().await;
        if is_over {
            return;
        }
    }
}

/// Records the end of a handler's call, also if it is cancelled.
struct Attempt {
    course: RunState,
    op: Op,
    action: Action,
    phase: Phase,
}

impl Attempt {
    fn end(mut self, phase: Phase) {
        self.phase = phase;
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.course.recorder().end(&self.op, self.phase, self.action.clone());
    }
}

async fn attempt(course: RunState, process: &'static str, action: Action) -> Result<(), &'static str> {
    let attempt =
        Attempt { op: course.recorder().invoke(process, action.clone()), course, action, phase: Phase::Unknown };
    let longest = if fastrand::u8(..4) == 0 { STEP_TIMEOUT.mul_f64(1.3) } else { STEP_TIMEOUT / 20 };
    sleep(longest.mul_f64(fastrand::f64())).await;
    let fails = fastrand::u8(..5) == 0;
    attempt.end(if fails { Phase::Fail } else { Phase::Ok });
    if fails { Err("failed on purpose") } else { Ok(()) }
}

async fn begin(course: RunState) {
    let _work = course.begin_work("s1");
    course.reached(Stage::Faults).await;
    let Ok(client) = course.client() else { return };
    let bus = until_ok(|| open(client.clone())).await;
    let steps = STEPS.map(|(action, compensation)| step(action).undo(compensation).attempts(2).timeout(STEP_TIMEOUT));
    let order = bus.create_saga("order", steps).expect("the steps are valid");
    let mut number = 0;
    while course.stage() <= Stage::Calm {
        number += u64::from(fastrand::u8(..8) > 0);
        let id = format!("order-{number}");
        let deadline = Duration::from_millis(fastrand::u64(..1_500));
        let saga = if fastrand::u8(..3) == 0 { order.clone().deadline(deadline) } else { order.clone() };
        let op = course.recorder().invoke("s1", Action::SagaStart { saga: id.clone() });
        let phase = if bus.start_saga(&saga, &id, &()).await.is_ok() { Phase::Ok } else { Phase::Unknown };
        course.recorder().end(&op, phase, Action::SagaStart { saga: id.clone() });
        if fastrand::u8(..4) == 0 {
            // Fails if a worker is faster.
            let _ = claim_and_die(&client, &id).await;
        }
        sleep(Duration::from_millis(fastrand::u64(20..400))).await;
    }
}

/// Leaves a claim behind, like a worker that is killed.
async fn claim_and_die(client: &Client, id: &str) -> Result<(), ClientError> {
    let streams = client.streams(TOPIC);
    let (Some(last), version) = streams.last(id).await? else { return Ok(()) };
    let mut state: SagaState = last.json()?;
    if !state.claimed && !state.is_over() {
        state.claimed = true;
        streams.append(id, version, [Message::json(&state)?.attribute("next", "")]).await?;
    }
    Ok(())
}

/// Records the states of all sagas once they have ended, or after a timeout. The workers stop when this returns.
async fn read_finally(course: RunState, _looking: watch::Sender<()>) {
    course.reached(Stage::Final).await;
    let Ok(client) = course.client() else { return };
    let begun = Instant::now();
    let sagas = loop {
        let mut sagas: BTreeMap<String, Vec<SagaState>> = BTreeMap::new();
        let log = until_ok(|| read(&client, TOPIC)).await;
        for state in log.iter().filter_map(|event| event.json::<SagaState>().ok()).filter(|state| !state.claimed) {
            sagas.entry(state.id.clone()).or_default().push(state);
        }
        if begun.elapsed() > LAST_TIMEOUT || sagas.values().all(|states| states.iter().any(SagaState::is_over)) {
            break sagas;
        }
        sleep(Duration::from_secs(2)).await;
    };
    for (saga, states) in sagas {
        let states = states.iter().map(|state| (state.turn, state.status)).collect();
        course.recorder().remark("f1", Action::SagaLog { saga, steps: STEPS.len(), states });
    }
}
