//! The container list of a network, and its event history. Each event is a change of the list.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use libnetwork::discovery::Listing;

/// Number of past events that are kept, as in Docker.
const HISTORY_MAX: usize = 256;

/// The containers of a network, by their ids.
pub(super) type Containers = BTreeMap<String, Arc<Listing>>;

/// The container list that all clients of a socket share. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Listed {
    pub(super) containers: Arc<Containers>,
    /// Prefixes of the labels that hosts publish. All other labels are withheld.
    pub(super) prefixes: Arc<BTreeSet<String>>,
    /// The latest events.
    history: Arc<VecDeque<Event>>,
    /// Total number of events, including those that have left the history.
    pub(super) count: usize,
    /// Unix time from which the history is complete.
    pub(super) since: Duration,
    /// Counts the updates that changed the labels or ports of a container but produced no event. Each such update
    /// closes the event streams, so that clients list the containers again.
    pub(super) breaks: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Event {
    pub(super) action: String,
    pub(super) container: Arc<Listing>,
    /// The container's former name, in a `rename` event.
    pub(super) old_name: Option<String>,
    /// Unix time at which this host learned of the event.
    pub(super) time: Duration,
}

impl Listed {
    /// Updates `held` with the current containers and label prefixes. Returns false if nothing has changed.
    pub(super) fn update(
        held: &mut Option<Self>,
        (all, prefixes): (Vec<Listing>, BTreeSet<String>),
        since: Duration,
        now: Duration,
    ) -> bool {
        let containers: Containers = all
            .into_iter()
            .map(|it| (it.id.clone(), Arc::new(it)))
            .collect();
        let containers = Arc::new(containers);
        let prefixes = Arc::new(prefixes);
        let Some(held) = held else {
            *held = Some(Self {
                containers,
                prefixes,
                since,
                ..Self::default()
            });
            return true;
        };
        if (&held.containers, &held.prefixes) == (&containers, &prefixes) {
            return false;
        }
        let events = events(&held.containers, &containers, now);
        let differs = |(id, new): (&String, &Arc<Listing>)| {
            held.containers
                .get(id)
                .is_some_and(|old| (&old.labels, &old.ports) != (&new.labels, &new.ports))
        };
        held.breaks += usize::from(events.is_empty() && containers.iter().any(differs));
        held.count += events.len();
        let history = Arc::make_mut(&mut held.history);
        let kept = HISTORY_MAX.max(events.len());
        history.extend(events);
        for event in history.drain(..history.len().saturating_sub(kept)) {
            held.since = event.time + Duration::from_nanos(1);
        }
        held.containers = containers;
        held.prefixes = prefixes;
        true
    }

    /// Returns the number of the oldest event that is kept.
    pub(super) fn first(&self) -> usize {
        self.count - self.history.len()
    }

    /// Returns the events from the event with the number `number` on; `None` if some of them are no longer kept.
    pub(super) fn from(&self, number: usize) -> Option<impl Iterator<Item = &Event>> {
        Some(self.history.iter().skip(number.checked_sub(self.first())?))
    }
}

/// Returns the events that turn the container list `before` into the list `after`.
fn events(before: &Containers, after: &Containers, time: Duration) -> Vec<Event> {
    let event = |action: &str, container: &Arc<Listing>| Event {
        action: action.to_owned(),
        container: Arc::clone(container),
        old_name: None,
        time,
    };
    let is_same_run =
        |old: &Listing, new: &Listing| old.addresses == new.addresses && old.started == new.started;
    let ended = before
        .values()
        .filter(|old| after.get(&old.id).is_none_or(|new| !is_same_run(old, new)));
    let mut events: Vec<Event> = ended.map(|it| event("die", it)).collect();
    for new in after.values() {
        let Some(old) = before.get(&new.id).filter(|old| is_same_run(old, new)) else {
            events.push(event("start", new));
            continue;
        };
        if old.name != new.name {
            events.push(Event {
                old_name: Some(old.name.clone()),
                ..event("rename", new)
            });
        }
        if old.is_paused != new.is_paused {
            events.push(event(if new.is_paused { "pause" } else { "unpause" }, new));
        }
        let [old_health, health] = [old, new].map(|it| it.health.as_deref().unwrap_or("healthy"));
        if old_health != health {
            events.push(event(&format!("health_status: {health}"), new));
        }
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(held: &mut Option<Listed>, all: Vec<Listing>, second: u64) -> Vec<String> {
        let count = held.as_ref().map_or(0, |it| it.count);
        Listed::update(
            held,
            (all, BTreeSet::new()),
            Duration::ZERO,
            Duration::from_secs(second),
        );
        held.as_ref()
            .unwrap()
            .from(count)
            .unwrap()
            .map(|it| it.action.clone())
            .collect()
    }

    #[test]
    fn each_change_has_the_event_that_docker_has_for_it() {
        let mut web = Listing {
            id: "a".into(),
            started: "1".into(),
            ..Listing::default()
        };
        let mut held = None;
        assert!(update(&mut held, vec![web.clone()], 0).is_empty());
        let mut after = |change: fn(&mut Listing)| {
            change(&mut web);
            (
                update(&mut held, vec![web.clone()], 1).join(", "),
                held.as_ref().unwrap().breaks,
            )
        };
        assert_eq!(after(|it| it.name = "b".into()), ("rename".into(), 0));
        assert_eq!(
            after(|it| (it.is_paused, it.health) = (true, Some("unhealthy".into()))),
            ("pause, health_status: unhealthy".into(), 0)
        );
        assert_eq!(
            after(|it| (it.is_paused, it.health) = (false, None)),
            ("unpause, health_status: healthy".into(), 0)
        );
        assert_eq!(
            after(|it| it.started = "2".into()),
            ("die, start".into(), 0)
        );
        assert_eq!(
            after(|it| it.labels = [("a".into(), "b".into())].into()),
            (String::new(), 1)
        );
        assert_eq!(after(|it| it.id = "c".into()), ("die, start".into(), 1));
    }

    #[test]
    fn history_says_from_when_it_is_complete() {
        let many = (0..300).map(|id| Listing {
            id: id.to_string(),
            ..Listing::default()
        });
        let mut held = None;
        update(&mut held, Vec::new(), 0);
        assert_eq!(update(&mut held, many.clone().collect(), 5).len(), 300);
        assert_eq!(update(&mut held, many.skip(1).collect(), 7), ["die"]);
        let held = held.unwrap();
        assert!(held.from(0).is_none() && held.since > Duration::from_secs(5));
    }
}
