#![allow(clippy::unwrap_used)]

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::ids::GroupId;
use crate::meta::Retention;

const KEPT: u64 = 1_000_000;
const GIB: u64 = 1 << 30;

/// A repeatable number below `limit`.
fn noise(second: u64, limit: u64) -> u64 {
    xxh3_64(&second.to_le_bytes()) % limit
}

fn seconds_until(end: u64) -> impl Iterator<Item = u64> {
    (5..end).step_by(5)
}

fn follow(end: u64, sample: impl Fn(u64) -> BacklogSample) -> Vec<(u64, BacklogForecast)> {
    let mut trend = BacklogTrend::default();
    let retention = Retention { messages: Some(KEPT), ..Retention::UNLIMITED };
    let step = |second| {
        trend.add(second * 1_000, &sample(second), retention);
        (second, sample(second).forecast(Some(&trend)))
    };
    seconds_until(end).map(step).collect()
}

fn backlog(end: u64, due: impl Fn(u64) -> u64) -> Vec<(u64, BacklogForecast)> {
    follow(end, |second| {
        let due = due(second);
        let age = Some(Duration::from_secs(60));
        BacklogSample {
            due,
            age,
            position: second,
            log_start: second,
            retention_used: due as f64 / KEPT as f64,
            scheduled: None,
        }
    })
}

/// Simulates a disk of 100 GiB for `end` seconds, and returns the forecast at each sample. Each of the `logs` is a rate
/// in bytes per second and a retention. Other programs write `other` bytes per second.
fn disk(end: u64, logs: &[(u64, Retention)], other: u64) -> Vec<(u64, Option<Forecast>)> {
    let mut trend = DiskTrend::default();
    let step = |second: u64| {
        let replicas = logs.iter().map(|&(rate, retention)| {
            let limits = [retention.bytes, retention.age_ms.map(|ms| ms / 1_000 * rate)];
            let bytes = limits.into_iter().flatten().fold(rate * second, u64::min);
            ReplicaSample { bytes, messages: bytes / 100, appended_bytes: rate * second, retention }
        });
        let used = replicas.clone().map(|it| it.bytes).sum::<u64>() / 4 * 5 + other * second + noise(second, 32 << 20);
        trend.add(second * 1_000, (100 * GIB).saturating_sub(used), (1..).map(GroupId::new).zip(replicas));
        (second, trend.forecast())
    };
    seconds_until(end).map(step).collect()
}

#[track_caller]
fn assert_within_a_fifth(forecast: Option<Forecast>, seconds: u64) {
    let ratio = forecast.and_then(|it| it.time).map(|time| time.as_secs_f64() / seconds as f64);
    assert!(ratio.is_some_and(|ratio| (0.8..=1.2).contains(&ratio)), "{forecast:?} for {seconds} s");
}

fn warns(forecast: Option<Forecast>) -> bool {
    forecast.is_some_and(|it| it.warning)
}

#[test]
fn the_warning_of_a_nearly_full_disk_outlasts_a_deleted_file_but_not_a_cleanup() {
    const MIB: u64 = 1 << 20;
    let warnings = |freed: u64, end: u64| {
        let mut trend = DiskTrend::default();
        let step = |second: u64| {
            let bytes = second.min(200) * MIB;
            let log = ReplicaSample { bytes, messages: 1, appended_bytes: bytes, retention: Retention::UNLIMITED };
            trend.add(second * 1_000, 300 * MIB - bytes + u64::from(second > 100) * freed, [(GroupId::new(1), log)]);
            (second, warns(trend.forecast()))
        };
        Vec::from_iter(seconds_until(end).map(step).filter(|(second, _)| *second >= 100).map(|(_, warns)| warns))
    };
    assert!(!warnings(64 * MIB, 200).contains(&false));
    assert_eq!(warnings(64 * MIB, 4_000).last(), Some(&false), "the disk has stopped filling");
    assert_eq!(warnings(100 * GIB, 200).last(), Some(&false));
}

#[test]
fn a_draining_backlog_is_unknown_at_first_and_then_forecast() {
    for (second, forecast) in backlog(8_000, |second| 900_000 - 100 * second + noise(second, 300)) {
        if second < 40 {
            assert_eq!(forecast, BacklogForecast::default());
        } else {
            assert_within_a_fifth(forecast.caught_up_in, 9_000 - second);
            assert_eq!(forecast.loses_messages_in.unwrap().time, None);
        }
    }
}

#[test]
fn a_growing_backlog_warns_from_half_of_the_retention_on() {
    for rate in [10, 100, 2_000] {
        let end = KEPT / rate;
        for (second, forecast) in backlog(end - 20, |second| rate * second + noise(second, 3 * rate)).split_off(7) {
            assert_within_a_fifth(forecast.loses_messages_in, end - second);
            assert_eq!(warns(forecast.loses_messages_in), second >= end / 2, "{second} of {end}");
            assert_eq!(forecast.caught_up_in.unwrap().time, None);
        }
    }
}

#[test]
fn consumers_that_stop_after_a_steady_hour_are_noticed_within_two_minutes() {
    let forecasts = backlog(3_725, |second| 500_000 + 1_000 * second.saturating_sub(3_600));
    assert_within_a_fifth(forecasts.last().unwrap().1.loses_messages_in, 380);
}

#[test]
fn a_backlog_that_rises_and_falls_or_jumps_or_stays_level_is_no_warning() {
    let last_warning = |due: &dyn Fn(u64) -> u64| {
        backlog(20_000, due).into_iter().rfind(|(_, it)| warns(it.loses_messages_in)).map(|(second, _)| second)
    };
    for period in [100, 600, 3_000] {
        assert_eq!(last_warning(&|second| second % period * 450_000 / period), None);
        // The first rise beyond half of the retention looks like steady growth.
        let high = |second: u64| 1 + (second % period).min(period - second % period) * 1_600_000 / period;
        assert!(last_warning(&high).is_none_or(|second| second < period), "{period}");
    }
    assert_eq!(last_warning(&|second| if second < 1_000 { 1_000 } else { 800_000 }), None);
    assert_eq!(last_warning(&|second| 700_000 + noise(second, 10_000)), None);
}

#[test]
fn a_stuck_message_in_a_shrinking_backlog_is_a_warning() {
    let sample =
        |second| BacklogSample { due: 900 - second, retention_used: second as f64 / 1e3, ..Default::default() };
    assert!(warns(follow(600, sample).pop().unwrap().1.loses_messages_in));
}

#[test]
fn a_backlog_at_the_retention_limit_is_forecast_to_lose_messages_now() {
    let forecast = backlog(15, |_| KEPT).pop().unwrap().1;
    assert_eq!(forecast.loses_messages_in, Some(Forecast { warning: true, ..Forecast::NOW }));
}

#[test]
fn a_scheduled_message_is_at_risk_only_if_retention_removes_it_before_it_is_due() {
    for (due, is_lost) in [(900, false), (1_100, true)] {
        let forecasts = follow(800, |second| {
            let retention_used = second as f64 / 1e3;
            let due_in = Duration::from_secs(due - second);
            BacklogSample { scheduled: Some(ScheduledSample { retention_used, due_in }), ..BacklogSample::default() }
        });
        assert_eq!(forecasts.iter().any(|(_, it)| warns(it.loses_messages_in)), is_lost);
    }
}

#[test]
fn a_disk_is_forecast_by_the_logs_that_keep_growing() {
    let limited = Retention { bytes: Some(40 * GIB), ..Retention::UNLIMITED };
    let mixed = [(16 << 20, limited), (4 << 20, Retention::UNLIMITED)];
    for logs in [&[(8 << 20, Retention::default())][..], &mixed] {
        for (second, forecast) in disk(10_000, logs, 0).split_off(24) {
            assert_within_a_fifth(forecast, 10_240 - second);
            assert!(warns(forecast) || second < 600, "{second}: {forecast:?}");
        }
    }
}

#[test]
fn a_disk_that_levels_off_at_its_retention_is_no_warning() {
    let none = Retention::UNLIMITED;
    for limited in [Retention { bytes: Some(64 * GIB), ..none }, Retention { age_ms: Some(4_000_000), ..none }] {
        let forecasts = disk(12_000, &[(16 << 20, limited), (1_000, none)], 0);
        assert_eq!(forecasts.iter().find(|(_, it)| warns(*it)), None);
    }
}

#[test]
fn another_program_that_fills_the_disk_is_a_warning_after_ten_minutes() {
    for (second, forecast) in disk(1_500, &[(1_000, Retention::default())], 64 << 20).split_off(7) {
        assert_within_a_fifth(forecast, 1_600 - second);
        assert_eq!(warns(forecast), second > 600, "{second}");
    }
}
