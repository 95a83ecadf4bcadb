//! The `[[route]]` tables in the file of `quorate apply`, and the steps that create or update their routes.

use std::collections::BTreeMap;

use quorate_client::{Route, SkipUnhealthy};
use serde::Deserialize;

use super::plan::{Operation, Settings, Step, unchangeable};
use super::values::{Destination, Period, Position, Strategy, pairs, unless_empty};
use crate::commands::route::By;
use crate::commands::route::skipping::{Skipping, age_text};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DeclaredRoute {
    pub(super) name: String,
    from: String,
    to: Vec<Destination>,
    /// The position at which a new route starts. It is ignored for an existing route.
    start: Option<Position>,
    when: Option<String>,
    by: Option<Strategy>,
    set: Option<BTreeMap<String, String>>,
    remove: Option<Vec<String>>,
    key: Option<String>,
    data: Option<String>,
    dead_letters: Option<String>,
    skip_unhealthy: Option<bool>,
    max_backlog_age: Option<Period>,
}

impl DeclaredRoute {
    /// Returns the topics that the route will read or publish to, once the file's keys are applied to the `old` route.
    pub(super) fn topics(&self, old: Option<&Route>) -> Vec<String> {
        let route = self.over(old.unwrap_or(&Route::default()));
        let destinations = route.to.into_iter().map(|(topic, _)| topic);
        [route.source].into_iter().chain(destinations).chain(route.dead_letter_topic).collect()
    }

    pub(super) fn create(&self) -> Result<Step, String> {
        let start = self.start.as_ref().map(|start| start.0);
        let route = Route { skip_unhealthy: self.skip_over(None)?, ..self.over(&Route::default()) };
        Ok(Step::create("route", &self.name, Operation::CreateRoute(route, start)))
    }

    pub(super) fn update(&self, old: &Route) -> Result<Option<Step>, String> {
        unchangeable("from", &old.source, &self.from)?;
        let new = Route { skip_unhealthy: self.skip_over(old.skip_unhealthy)?, ..self.over(old) };
        Ok(Step::update("route", &self.name, settings(old), settings(&new), Operation::UpdateRoute(new)))
    }

    /// Applies the file's keys about skipping unhealthy topics to the route's `old` setting.
    fn skip_over(&self, old: Option<SkipUnhealthy>) -> Result<Option<SkipUnhealthy>, String> {
        match (self.skip_unhealthy, self.max_backlog_age.as_ref().map(|age| age.0)) {
            (Some(false), Some(_)) => Err("skip_unhealthy = false can't be combined with max_backlog_age".to_owned()),
            (Some(false), None) => Ok(None),
            (skip, max_backlog_age) => Ok(Skipping { skip_unhealthy: skip.is_some(), max_backlog_age }.over(old)),
        }
    }

    /// Applies the file's other keys to the `old` route. A key that is left out keeps its value.
    fn over(&self, old: &Route) -> Route {
        Route {
            name: self.name.clone(),
            source: self.from.clone(),
            to: self.to.iter().map(|destination| destination.0.clone()).collect(),
            filter: self.when.as_ref().unwrap_or(&old.filter).clone(),
            strategy: self.by.as_ref().map_or(old.strategy, |by| by.0.into()),
            set_attributes: self.set.as_ref().unwrap_or(&old.set_attributes).clone(),
            remove_attributes: self.remove.as_ref().unwrap_or(&old.remove_attributes).clone(),
            ordering_key: self.key.as_ref().unwrap_or(&old.ordering_key).clone(),
            data: self.data.as_ref().unwrap_or(&old.data).clone(),
            dead_letter_topic: self.dead_letters.as_deref().or(old.dead_letter_topic.as_deref()).and_then(unless_empty),
            skip_unhealthy: old.skip_unhealthy,
            etag: old.etag.clone(),
        }
    }
}

fn settings(route: &Route) -> Settings {
    let weighted =
        |(topic, weight): &(String, u32)| if *weight == 1 { topic.clone() } else { format!("{topic}={weight}") };
    // The order of the removed attributes has no meaning, so another order must not count as a change.
    let mut removed = route.remove_attributes.clone();
    removed.sort();
    removed.dedup();
    vec![
        ("to", route.to.iter().map(weighted).collect::<Vec<_>>().join(" ")),
        ("when", route.filter.clone()),
        ("by", By::from(route.strategy).name()),
        ("set", pairs(&route.set_attributes)),
        ("remove", removed.join(" ")),
        ("key", route.ordering_key.clone()),
        ("data", route.data.clone()),
        ("dead_letters", route.dead_letter_topic.clone().unwrap_or_default()),
        ("skip_unhealthy", route.skip_unhealthy.is_some().to_string()),
        ("max_backlog_age", age_text(route.skip_unhealthy).unwrap_or_default()),
    ]
}
