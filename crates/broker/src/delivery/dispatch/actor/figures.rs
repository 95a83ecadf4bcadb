//! Copies each consumer's counts, rate and health from the dispatcher to where requests for the subscription's status
//! read them.

use std::time::Duration;

use quorate_model::partition::subscription::deliver::ConsumerState;
use tokio::time::Instant;

use super::DispatchLoop;

/// The longest time from a change of the figures until they are published.
const DELAY: Duration = Duration::from_millis(250);
/// How often the figures are published while nothing happens, for as long as a rate is above zero or a consumer is
/// unhealthy. Both change with time alone.
const AGING: Duration = Duration::from_secs(2);

impl DispatchLoop {
    /// Publishes the figures if they are due, and otherwise makes them due soon. An idle actor keeps no timer.
    ///
    /// This also forgets the workers that haven't pulled lately, and returns whether there were any. The actor must
    /// then try to deliver again: a message may have waited because of such a worker, and the dispatcher sets no timer
    /// for that message once only one consumer is left.
    #[must_use]
    pub(super) fn report_consumers(&mut self) -> bool {
        let now = Instant::now();
        if self.figures_at.is_none_or(|at| at > now) {
            self.figures_at = self.figures_at.into_iter().chain([now + DELAY]).min();
            return false;
        }
        let gone = self.consumer_stats.forget_pullers(self.clock.time_of_day_ms());
        for consumer in &gone {
            self.dispatcher.forget_consumer(*consumer);
        }
        let figures = self.dispatcher.consumers(self.clock.now_ms());
        let ages = figures.values().any(|it| it.per_second > 0.0 || it.state != ConsumerState::Healthy);
        self.figures_at = ages.then_some(now + AGING);
        self.consumer_stats.set_figures(figures);
        !gone.is_empty()
    }
}
