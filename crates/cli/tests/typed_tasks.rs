//! The Rust SDK's typed tasks and middleware. The Python SDK's tests cover the logic that both share.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_client::{Bus, HandlerError, Reason, SubmitOptions, step};

use crate::support::Cluster;

const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn a_typed_task_gives_its_result_or_the_cause_of_its_failure() {
    let cluster = Cluster::start(1);
    let bus = Bus::open(cluster.client(), "shop", "billing").await.unwrap();
    let report = bus.task::<(), ()>("report");
    report.register(|(), _| async { Ok(()) }).unwrap();
    bus.start().await.unwrap();
    report.submit(&()).await.unwrap().result(PATIENCE).await.unwrap();
    assert!(cluster.client().topics().get("shop.results").await.unwrap_err().is(Reason::TopicNotFound));

    let charge = bus.task::<u32, String>("charge");
    let once = || SubmitOptions::default().deduplication_id("order-17");
    let first = charge.submit_with(&990, once()).await.unwrap();
    let repeat = charge.submit_with(&990, once()).await.unwrap();
    assert_eq!((first.duplicate(), repeat.duplicate(), repeat.id()), (false, true, first.id()));
    assert_eq!(first.result(Duration::from_millis(10)).await.unwrap_err().reason(), "DEADLINE_EXCEEDED");

    let registered = charge.register(|cents, _| async move {
        if cents == 0 { Err(HandlerError::permanent("nothing to charge")) } else { Ok(format!("R-{cents}")) }
    });
    registered.unwrap();
    bus.start().await.unwrap();
    assert_eq!(charge.handle(first.id()).result(PATIENCE).await.unwrap(), "R-990");
    let failed = charge.submit(&0).await.unwrap().result(PATIENCE).await.unwrap_err();
    assert!(failed.is(Reason::TaskFailed), "{failed}");
    assert_eq!([&failed.metadata()["state"], &failed.metadata()["cause"]], ["dead", "nothing to charge"]);
    bus.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn middleware_wraps_tasks_requests_and_steps_in_the_order_in_which_it_was_added() {
    let cluster = Cluster::start(1);
    let bus = Bus::open(cluster.client(), "shop", "billing").await.unwrap();
    let log = Arc::new(Mutex::new(Vec::new()));
    for layer in ["outer", "inner"] {
        let log = Arc::clone(&log);
        bus.add_middleware(move |call, proceed| {
            let tenant = call.attributes.get("tenant").map_or("-", String::as_str);
            log.lock().push(format!("{layer} {:?} {} {tenant}", call.kind, call.name));
            proceed
        });
    }
    let double = bus.task::<u32, u32>("double");
    double.register(|number, _| async move { Ok(2 * number) }).unwrap();
    bus.register_request_handler("price", |(): ()| async { Ok::<_, String>(7) }).unwrap();
    bus.register_action_handler("reserve", |(): (), _| async { Ok::<_, String>(3) }).unwrap();
    bus.start().await.unwrap();

    let task = double.submit_with(&4, SubmitOptions::default().attribute("tenant", "eu")).await.unwrap();
    assert_eq!(task.result(PATIENCE).await.unwrap(), 8);
    assert_eq!(bus.send_request::<u32>("price", &()).await.unwrap(), 7);
    let saga = bus.create_saga("order", [step("reserve")]).unwrap();
    assert_eq!(bus.execute_saga(&saga, "o", &()).await.unwrap().result::<u32>("reserve").unwrap(), 3);

    let calls = ["Task double eu", "Request price -", "Action reserve -"];
    assert_eq!(*log.lock(), calls.map(|call| [format!("outer {call}"), format!("inner {call}")]).concat());
    bus.stop().await;
}
