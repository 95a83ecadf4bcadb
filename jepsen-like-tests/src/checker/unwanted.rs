//! No subscription receives a message that its filter does not match. [`super::settled`] checks that all matching ones
//! are delivered.

use super::Operations;

pub(super) fn check(operations: &Operations<'_>) -> Vec<String> {
    let deliveries = &operations.deliveries;
    let unwanted = deliveries.taken.iter().filter_map(|delivery| {
        let subscription = deliveries.subscriptions.get(delivery.place.subscription)?;
        let region = operations.publishes.get(delivery.message)?.terms.region.as_deref();
        let wanted = subscription.region.filter(|_| !subscription.wants(region))?;
        Some(format!("{delivery}, is of region {}, and the filter asks for {wanted}", region.unwrap_or("(none)")))
    });
    unwanted.collect()
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::checker::script::{Script, record};
    use crate::history::DeliveryOptions;

    #[test]
    fn only_messages_that_match_the_filter_may_be_delivered() {
        let taken = |subscription, region: Option<&str>| {
            let terms = DeliveryOptions { region: region.map(ToOwned::to_owned), ..DeliveryOptions::default() };
            let script =
                Script::new().filtered("s", false, "eu").subscription("all", false).published_on("m1", 0, terms);
            script.deliver("c", subscription, record(0, "m1"), 1).0.complaints(check)
        };
        assert_eq!(taken("s", Some("eu")), 0);
        assert_eq!(taken("s", Some("us")), 1);
        assert_eq!(taken("s", None), 1, "an attribute that isn't there matches nothing");
        assert_eq!(taken("all", Some("us")), 0);
    }
}
