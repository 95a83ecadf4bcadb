//! Publishes the figures of an actor's consumers for the subscription's status.

use std::time::Duration;

use quorate_model::partition::subscription::deliver::ConsumerState;
use tokio::time::Instant;

use super::DispatchLoop;

/// How old the figures may be after a change.
const DELAY: Duration = Duration::from_millis(250);
/// How often they are published without a change, while rates and states still age.
const AGING: Duration = Duration::from_secs(2);

impl DispatchLoop {
    /// Publishes the figures if they are due, and otherwise makes them due soon. An idle actor keeps no timer.
    pub(super) fn report_consumers(&mut self) {
        let now = Instant::now();
        if self.figures_at.is_none_or(|at| at > now) {
            self.figures_at = self.figures_at.into_iter().chain([now + DELAY]).min();
            return;
        }
        for gone in self.activity.forget_pullers(self.clock.time_of_day_ms()) {
            self.dispatcher.forget_consumer(gone);
        }
        let figures = self.dispatcher.consumers(self.clock.now_ms());
        let ages = figures.values().any(|it| it.per_second > 0.0 || it.state != ConsumerState::Healthy);
        self.figures_at = ages.then_some(now + AGING);
        self.activity.set_figures(figures);
    }
}
