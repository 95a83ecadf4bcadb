//! Schedules: their list, their forms, and the buttons of their finding.

use serde_json::{Value, json};

use super::browser::Browser;
use super::{HOSTILE, get, open_as, post};
use crate::support::Cluster;

const NAME: usize = 1;
const STATUS: usize = 2;

fn put(cluster: &Cluster, schedule: &Value) {
    post(cluster, "schedules", &json!({ "schedule": schedule }));
}

/// Waits until the form's only error is at this field, which has the focus.
#[track_caller]
fn wait_for_error(browser: &Browser, field: &str, text: &str) {
    let alerts = "[...document.querySelectorAll('dialog [role=alert]')]";
    let is_at_field = format!("it.parentElement.querySelector('[name={field}]:focus')");
    browser.wait_until(&format!(
        "{alerts}.length === 1 && {alerts}.every((it) => {is_at_field} && it.textContent.includes({}))",
        json!(text)
    ));
}

#[test]
fn a_schedule_is_previewed_created_run_paused_and_deleted() {
    let cluster = Cluster::start(1);
    cluster.line("topic create reports --partitions 1").ok();
    let browser = Browser::open(&cluster.node(1).client, "schedules");
    browser.wait_for("There are no schedules yet");
    browser.press("Create schedule");
    each_error_is_shown_at_its_field(&browser);
    browser.press("Preview");
    browser.wait_until("document.querySelectorAll('dialog li').length === 5");
    browser.wait_for("-01-01 02:30:00 in Asia/Kathmandu");
    assert_eq!(get(&cluster, "schedule", "yearly"), Value::Null);
    browser.assert_intact();
    browser.press("Create");
    browser.wait_for_no_dialog();
    browser.wait_for("30 2 1 1 * in Asia/Kathmandu");
    browser.wait_for_tile("Published", "0");
    let message = json!({ "data": HOSTILE, "attributes": { "note": HOSTILE }, "ordering_key": HOSTILE, "priority": 3 });
    assert_eq!(get(&cluster, "schedule", "yearly")["message"], message);

    // The form for a new schedule refuses to replace an existing schedule.
    browser.visit("topics/reports/schedules");
    browser.wait_for_column(NAME, &["yearly"]);
    browser.submit("Create schedule", &[("name", "yearly"), ("cron", "@daily")], "Create");
    browser.wait_for("exists with another definition");
    browser.press("Cancel");
    browser.wait_for_no_dialog();
    browser.press("yearly");

    browser.submit("Pause", &[], "Pause");
    browser.wait_for("None while it is paused");
    browser.submit("Run now", &[], "Run");
    browser.wait_until("(document.querySelector('dialog a').click(), true)");
    browser.wait_for("quorate.manual");
    browser.visit("schedules/yearly");
    browser.submit("Edit", &[("timing", "interval"), ("interval", "500ms")], "Save");
    wait_for_error(&browser, "interval", "whole seconds");
    browser.fill(&[("interval", "1s")]);
    browser.press("Preview");
    browser.wait_for("A paused schedule has no next times");
    browser.press("Save");
    browser.submit("Resume", &[], "Resume");
    browser.wait_until("(document.querySelector('.tiles a').click(), true)");
    browser.wait_for("quorate.planned_time");

    browser.visit("schedules/yearly");
    browser.submit("Delete", &[("confirm", "yearly")], "Delete");
    browser.wait_for("There are no schedules yet");
    browser.visit("schedules/yearly");
    browser.wait_for("there is no schedule yearly");
    browser.assert_intact();
}

/// Enters a wrong value into each field of the open form, and checks the error. Leaves the form with valid values.
fn each_error_is_shown_at_its_field(browser: &Browser) {
    browser.fill(&[("missed", "MISSED_POLICY_ALL"), ("key", HOSTILE)]);
    let note = format!("note={HOSTILE}");
    let large = "x".repeat(65 * 1024);
    let fields = [
        ("name", "yearly", HOSTILE, "name"),
        ("topic", "reports", "absent", "absent"),
        ("topic", "reports", HOSTILE, "name"),
        ("cron", "30 2 1 1 *", HOSTILE, "isn't accepted"),
        ("cron", "30 2 1 1 *", "0 0 30 2 *", "isn't accepted"),
        ("zone", "Asia/Kathmandu", HOSTILE, "isn't accepted"),
        ("limit", "5", "101", "1 to 100"),
        ("data", HOSTILE, &large, "at most 65536 bytes"),
        ("priority", "3", "10", "priority"),
        ("attributes", &note, HOSTILE.split('=').next().unwrap(), "key=value"),
        ("attributes", &note, "quorate.schedule=other", "no attribute that the broker sets"),
    ];
    browser.fill(&fields.map(|(field, valid, ..)| (field, valid)));
    for (field, valid, wrong, text) in fields {
        browser.fill(&[(field, wrong)]);
        browser.press("Preview");
        wait_for_error(browser, field, text);
        browser.assert_intact();
        browser.fill(&[(field, valid)]);
    }
}

#[test]
fn editing_a_schedule_keeps_its_message_intact_and_overwrites_no_concurrent_change() {
    let cluster = Cluster::start(1);
    cluster.line("topic create reports --partitions 1").ok();
    let browser = Browser::open(&cluster.node(1).client, "schedules");
    let awkward = json!({ "a=b": "one\r\ntwo", " padded ": "", "__proto__": HOSTILE });
    let plain = json!({ "query": " a=b ", "empty": "", "__proto__": "\u{202e}" });
    let messages = [
        ("binary", json!({ "data_base64": "/wANCg==", "attributes": awkward, "ordering_key": "a\nb", "priority": 9 })),
        ("lines", json!({ "data": "a\r\nb\0", "attributes": plain, "ordering_key": "", "priority": 0 })),
        ("text", json!({ "data": "\n\u{feff}\u{202e}北 \n", "attributes": {}, "ordering_key": " k ", "priority": 0 })),
    ];
    for (name, message) in &messages {
        let mut schedule = json!({ "name": name, "topic": "reports", "interval": "90d", "message": message });
        schedule["missed"] = json!("MISSED_POLICY_ALL");
        schedule["missed_limit"] = json!(7);
        put(&cluster, &schedule);
        browser.visit(&format!("schedules/{name}"));
        browser.submit("Edit", &[("interval", "91d")], "Save");
        browser.wait_for("every 91d");
        let stored = get(&cluster, "schedule", name);
        assert_eq!((&stored["message"], &stored["missed_limit"]), (message, &json!(7)));
    }

    browser.press("Edit");
    browser.fill(&[("interval", "92d")]);
    cluster.line("schedule update text --every 93d").ok();
    browser.press("Save");
    browser.wait_for("has changed since this form was opened");
    cluster.line("schedule delete text").ok();
    browser.press("Save");
    browser.wait_for("there is no schedule text");
    assert_eq!(get(&cluster, "schedule", "text"), Value::Null);
    browser.assert_intact();
}

#[test]
fn editing_an_interval_schedule_keeps_changes_or_removes_its_start_time() {
    let cluster = Cluster::start(1);
    cluster.line("topic create bills --partitions 1").ok();
    let start = "2127-03-01T09:00:07.000Z";
    put(&cluster, &json!({ "name": "billing", "topic": "bills", "interval": "14d", "start_time": start }));
    let browser = Browser::open(&cluster.node(1).client, "schedules/billing");
    browser.submit("Edit", &[("interval", "15d")], "Save");
    browser.wait_for_no_dialog();
    browser.wait_for("every 15d");
    assert_eq!(get(&cluster, "schedule", "billing")["start_time"], start);

    browser.submit("Edit", &[("start", "3100-01-01T00:00")], "Save");
    wait_for_error(&browser, "start", "1970 to 2999");
    browser.fill(&[("start", "2128-06-07T08:30")]);
    browser.press("Save");
    browser.wait_for("Start2128-06-07 08:30:00");
    browser.visit("schedules");
    browser.wait_for("every 15d from 2128-06-07 08:30:00");

    browser.visit("schedules/billing");
    browser.submit("Edit", &[("start", "")], "Save");
    browser.wait_for_no_dialog();
    assert_eq!(get(&cluster, "schedule", "billing")["start_time"], Value::Null);
    browser.assert_intact();
}

#[test]
fn an_ambiguous_cron_expression_is_refused_and_a_stored_one_gets_a_warning_in_the_page_and_the_list() {
    let cluster = Cluster::start(1);
    cluster.run(&["restore", crate::schedules::AMBIGUOUS_SCHEDULES]).ok();
    let browser = Browser::open(&cluster.node(1).client, "topics/reports/schedules");
    browser.submit("Create schedule", &[("name", "new"), ("cron", "*/90 * * * *")], "Preview");
    browser.wait_for("is ambiguous");
    browser.press("Cancel");
    browser.wait_for_no_dialog();
    browser.visit("schedules/often");
    browser.wait_for("you probably meant the interval 90m");
    browser.wait_for_tile("Skipped", "0");
    browser.visit("schedules");
    browser.wait_until("document.querySelector('td [title*=\"90m\"]').textContent === 'warning'");
    browser.assert_intact();
}

#[test]
fn the_list_of_schedules_fits_a_screen_of_1280_pixels_with_long_names_and_an_error() {
    let cluster = Cluster::start(1);
    let topic = "accounting.quarterly_reports.requested";
    cluster.line(&format!("topic create {topic} --partitions 1")).ok();
    let mut schedule = json!({ "name": "accounting.schedule.reconcile_open_invoices", "topic": topic });
    schedule["cron"] = json!("0,15,30,45 8-18 * * MON-FRI");
    schedule["time_zone"] = json!("America/Argentina/Buenos_Aires");
    put(&cluster, &schedule);
    put(&cluster, &json!({ "name": "tick", "topic": topic, "interval": "1s", "message": { "data": "no JSON" } }));
    let browser = Browser::open(&cluster.node(1).client, "schedules");
    browser.wait_until("document.querySelector('td a[href*=messages]')");
    post(&cluster, "schemas/report", &json!({ "type": "SCHEMA_TYPE_JSON_SCHEMA", "definition": "{}" }));
    cluster.line(&format!("schema attach report {topic}")).ok();
    browser.wait_for("failing");

    browser.set_width(1280);
    let hidden = "((it) => it.scrollWidth - it.clientWidth)(document.querySelector('.scroll'))";
    assert_eq!(browser.evaluate(hidden), 0);
}

#[test]
fn a_long_list_of_schedules_is_fetched_page_by_page() {
    let cluster = Cluster::start(1);
    cluster.line("topic create reports --partitions 1").ok();
    cluster.line("topic create others --partitions 1").ok();
    let names = Vec::from_iter((0..103).map(|number| format!("job-{number:03}")));
    for name in &names {
        let topic = if name == "job-070" { "others" } else { "reports" };
        put(&cluster, &json!({ "name": name, "topic": topic, "cron": "@yearly" }));
    }
    let browser = Browser::open(&cluster.node(1).client, "schedules");
    browser.wait_for_column(NAME, &names[..50]);
    for (button, shown) in [("Next", 50..100), ("Next", 100..103), ("Previous", 50..100)] {
        browser.press(button);
        browser.wait_for_column(NAME, &names[shown]);
    }
    browser.reload();
    browser.wait_for_column(NAME, &names[50..100]);
    browser.press("First");
    browser.wait_for_column(NAME, &names[..50]);
    browser.fill(&[("schedule", "job-070")]);
    browser.press("Open");
    browser.wait_for("Publishes to others");
    browser.press("others");
    browser.press("schedules");
    browser.wait_for_column(NAME, &["job-070"]);
    browser.assert_intact();
}

#[test]
fn a_schedule_whose_messages_its_topic_refuses_is_paused_with_the_findings_button() {
    let cluster = Cluster::start(1);
    cluster.line("topic create reports --partitions 1").ok();
    put(&cluster, &json!({ "name": "tick", "topic": "reports", "interval": "1s", "message": { "data": HOSTILE } }));
    post(&cluster, "schemas/report", &json!({ "type": "SCHEMA_TYPE_JSON_SCHEMA", "definition": "{}" }));
    cluster.line("schema attach report reports").ok();
    let browser = Browser::open(&cluster.node(1).client, "schedules");
    browser.wait_for_column(STATUS, &["failing"]);
    browser.wait_until("/schema/.test(document.querySelector('td:nth-child(3)').textContent)");
    browser.visit("");
    browser.wait_for_buttons(".findings", &["Pause schedule"]);
    browser.wait_until("(document.querySelector('.finding a').click(), true)");
    browser.wait_for("It can't publish");
    browser.wait_for_buttons(".finding", &[]);
    browser.visit("");
    browser.submit("Pause schedule", &[], "Pause");
    browser.wait_for("Nothing needs attention");
    assert_eq!(get(&cluster, "schedule", "tick")["paused"], true);
    browser.assert_intact();
}

#[test]
fn a_stopped_schedule_can_be_taken_over_only_by_a_caller_who_may_read_its_message() {
    let cluster = Cluster::start_with(1, &["--secure"]);
    cluster.line("topic create shop.reports --partitions 1").ok();
    let browser = open_as(&cluster, "leaver", "owner", "shop.*", "topics/shop.reports/schedules");
    let message = [("data", "/wA="), ("encoding", "data_base64"), ("attributes", "secret=1")];
    let timing = [("name", "shop.yearly"), ("timing", "interval"), ("interval", "365d"), ("start", "2127-03-01T09:00")];
    browser.submit("Create schedule", &[&timing[..], &message[..]].concat(), "Create");
    browser.wait_for_no_dialog();
    browser.wait_for("Ownerkey:leaver");
    drop(browser);
    cluster.line("access revoke key:leaver owner --on shop.*").ok();

    let browser = open_as(&cluster, "heir", "operator", "*", "schedules/shop.yearly");
    browser.wait_for("its owner key:leaver lacks topics.publish");
    browser.wait_for("Seeing the message needs the role reader on shop.reports");
    browser.wait_for("None while it can't publish");
    browser.wait_for_buttons("main", &[]);
    cluster.line("access grant key:heir owner --on shop.*").ok();
    browser.wait_for_buttons(".finding", &["Take over"]);
    browser.visit("");
    browser.wait_for_buttons(".findings", &["Take over", "Pause schedule"]);

    // The message becomes hidden while the form is open.
    browser.press("Take over");
    cluster.line("access revoke key:heir owner --on shop.*").ok();
    browser.press("Take over");
    browser.wait_for("Your roles hide the message of shop.yearly");
    cluster.line("access grant key:heir owner --on shop.*").ok();
    browser.press("Take over");
    browser.wait_for("Nothing needs attention");
    browser.visit("schedules/shop.yearly");
    for text in ["Ownerkey:heir", "ff 00", "secret1", "Start2127-03-01 09:00:00"] {
        browser.wait_for(text);
    }
    browser.assert_intact();
}

#[test]
fn a_member_is_offered_the_actions_of_a_schedule_only_if_it_belongs_to_the_bus() {
    let cluster = Cluster::start_with(1, &["--secure"]);
    cluster.line("topic create shop.tasks --queue").ok();
    for name in ["shop.schedule.yearly", "shop.other"] {
        cluster.line(&format!("schedule create {name} --topic shop.tasks --task report --cron @yearly")).ok();
    }
    let browser = open_as(&cluster, "service", "member", "shop.*", "schedules/shop.schedule.yearly");
    browser.wait_for_buttons("main .actions", &["Pause", "Run now", "Edit", "Delete"]);
    browser.visit("schedules/shop.other");
    browser.wait_for("Ownerkey:admin");
    browser.wait_for_buttons("main .actions", &[]);
    browser.assert_intact();
}
