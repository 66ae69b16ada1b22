//! The part of the recorder that follows the readiness of services and their containers.
//!
//! Every host records that a service has lost its last container. But only a container's own host records that the container is
//! ready, so these events cost the other hosts nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use base::quote::abridged;
use libnetwork::fault::{Coded, foreign};

use super::{DOWN_HOLD, Known, NAMED_MAX, Recorder, STARTUP, open};
use crate::api::events::Event;
use crate::events::codes;
use crate::events::view::{Container, Host, Readiness, View};
use crate::text::messages::Message;

/// Time for which a service must lack a ready container. A handover between two containers takes less.
const UNREADY_HOLD: Duration = Duration::from_secs(2);

/// The key of the fact that the ready containers are known. Release 0.1.6 has not stored them.
const CONTAINERS: &str = "containers";

/// Prefix of the key of a ready container. The key of its service and its name follow, with a space between them.
pub(in crate::events) const CONTAINER: &str = "container/";

impl Recorder {
    pub(super) fn observe_services(&mut self, view: &View, me: &Host) {
        self.observe_containers(view, me);
        for (key, readiness) in &view.readiness {
            self.observe_service(view, key, *readiness);
        }
    }

    pub(super) fn forget_readiness(&mut self, key: &str) {
        self.set(&ready(key), None);
        self.take_open(key);
        self.confirmed.remove(key);
    }

    fn observe_service(&mut self, view: &View, key: &str, readiness: Readiness) {
        let service = &view.definitions[key];
        let (name, network) = (
            &service.name,
            service.network.as_deref().unwrap_or_default(),
        );
        let containers = view
            .ready
            .get(key)
            .filter(|_| self.known.contains_key(&open(key)));
        let names = containers.map(|it| format!(": {}", self.names(view, it)));
        let cause = match readiness {
            Readiness::Ready => codes::service_ready(name, network, "", names.unwrap_or_default()),
            Readiness::Listed => codes::service_listed(name, network, ""),
            Readiness::Unwatched => return self.forget_readiness(key),
            Readiness::Unready => {
                return self.lose_service(
                    key,
                    &codes::service_unready(name, network),
                    UNREADY_HOLD,
                );
            }
            Readiness::Abandoned => {
                return self.lose_service(key, &codes::service_abandoned(name, network), DOWN_HOLD);
            }
        };
        if self.known.contains_key(key) {
            self.end_outage(key, self.event(key, &cause));
            self.set(&ready(key), Some(Known::Ready));
        }
    }

    fn lose_service(&mut self, key: &str, cause: &Coded, hold: Duration) {
        // A service that never had a ready container has lost none.
        if self.known.contains_key(&ready(key))
            && self.begin_outage(key, self.event(key, cause), hold)
        {
            self.set(&ready(key), None);
        }
    }

    /// Lists some containers with their hosts.
    fn names(&self, view: &View, containers: &[Container]) -> String {
        let name = |it: &Container| {
            let host = view.hosts.get(&it.host);
            let host =
                host.map(|seen| format!(" on {}", foreign(&self.described(&it.host, seen).name)));
            foreign(&it.name) + &host.unwrap_or_default()
        };
        abridged(containers.iter().map(name), NAMED_MAX)
    }

    /// Records the containers of this host that have become ready, or are no longer ready.
    fn observe_containers(&mut self, view: &View, me: &Host) {
        let stopped_ms = self.stopped_ms.filter(|_| self.now.uptime < STARTUP);
        let is_baseline = stopped_ms.is_some() && !self.known.contains_key(CONTAINERS);
        if !is_baseline {
            self.replace_value(CONTAINERS, "");
        }
        let mut own = BTreeMap::new();
        for (service, containers) in &view.ready {
            for it in containers.iter().filter(|it| it.host == view.me) {
                let defined = &view.definitions[service];
                let network = defined.network.as_deref().unwrap_or_default();
                own.insert(
                    format!("{CONTAINER}{service} {}", it.name),
                    [&it.name, &defined.name, network],
                );
            }
        }
        let known = self
            .known
            .range(CONTAINER.to_owned()..)
            .map_while(|(key, it)| {
                let (service, _) = key.strip_prefix(CONTAINER)?.split_once(' ')?;
                let is_syncing =
                    view.definitions.contains_key(service) && !view.readiness.contains_key(service);
                Some((!is_syncing && !own.contains_key(key)).then(|| (key.clone(), it.clone())))
            });
        for (key, known) in Vec::from_iter(known.flatten()) {
            let Known::Container(message) = known else {
                continue;
            };
            // After a start, the containers are missing until their engine has answered.
            let stopped_ms = self.stopped_ms.filter(|_| !self.confirmed.contains(&key));
            let event = self.event(&subject(me, &key), &codes::container_unready("", "", ""));
            let event = Event { message, ..event };
            let event = event.on(&me.node, &me.name).not_before(stopped_ms);
            if let Some(event) = self.hold(&key, event, STARTUP * u32::from(stopped_ms.is_some())) {
                // During the startup, the mark shows that this run has seen the container go.
                if self.now.uptime >= STARTUP {
                    self.confirmed.remove(&key);
                }
                self.set(&key, None);
                self.emit(event);
            }
        }
        for (key, [name, service, network]) in own {
            if !self.known.contains_key(&key) && !is_baseline {
                let event = self.event(
                    &subject(me, &key),
                    &codes::container_ready(name, service, network),
                );
                let stopped_ms = stopped_ms.filter(|_| !self.confirmed.contains(&key));
                self.emit(event.on(&me.node, &me.name).not_before(stopped_ms));
            }
            let end: Message = self
                .event(&key, &codes::container_unready(name, service, network))
                .message;
            self.set(&key, Some(Known::Container(end)));
            self.confirmed.insert(key);
        }
    }
}

fn ready(key: &str) -> String {
    format!("ready/{key}")
}

/// Returns the subject of a container. Containers on different hosts can have one name.
fn subject(me: &Host, key: &str) -> String {
    format!("{} {key}", me.node)
}
