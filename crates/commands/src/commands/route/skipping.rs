//! The options by which a route skips unhealthy topics, which `create`, `update` and `quorate apply` share.

use std::time::Duration;

use clap::Args;
use quorate_client::SkipUnhealthy;
use quorate_model::period::{duration_text, parse_duration};

#[derive(Debug, Args)]
pub(crate) struct Skipping {
    /// With --by first: also skip a topic whose subscriptions are all paused, stopped, or have an open circuit breaker
    #[arg(long)]
    pub(crate) skip_unhealthy: bool,
    /// Also count a subscription as unhealthy if its backlog is older than this; 0s removes the limit. Implies
    /// --skip-unhealthy
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) max_backlog_age: Option<Duration>,
}

impl Skipping {
    /// Applies the options to a route's `present` setting. The result is `None` if the route doesn't skip unhealthy
    /// topics.
    pub(crate) fn over(&self, present: Option<SkipUnhealthy>) -> Option<SkipUnhealthy> {
        match self.max_backlog_age {
            Some(age) => Some(SkipUnhealthy::new(Some(age).filter(|age| !age.is_zero()))),
            None => present.or(self.skip_unhealthy.then(SkipUnhealthy::default)),
        }
    }
}

/// The setting's `max_backlog_age`, if it has one.
pub(crate) fn age_text(skip: Option<SkipUnhealthy>) -> Option<String> {
    skip?.max_backlog_age.map(duration_text)
}
