//! Asks all hosts for their events.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::quote::one_line;
use base::tasks::{self, now};
use futures_util::future::join_all;
use libnetwork::hosts::list::Host;
use libnetwork::hosts::membership::HostMap;
use networkdb::Closed;
use networkdb::internal::node::{Channel, Peer};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::merge::natural;
use super::peers::KEEP;
use super::{ANSWER_MAX, Survey, UNLIKELY_MAX, with_round_trips, without_answer};
use crate::api::cluster::HostState;
use crate::api::events::{EventSource, Events, Selection};
use crate::events::{Excerpt, SPREAD_MAX_MS, list, millis};
use crate::rpc::{FULL_MAX, Request, no_answer, peer, request};
use crate::text::directory;

const DAY_MS: u64 = 86_400_000;

/// Open connections, each with the time of its last use. `events --follow` and the web page ask again and again.
pub(super) type Channels = Arc<Mutex<BTreeMap<Peer, (Instant, Channel)>>>;

impl Survey {
    /// Returns the selected events, by default those of the last day. All times follow this host's clock.
    pub(crate) async fn events(&self, mut selection: Selection) -> Result<Events, Closed> {
        let db = &self.rpc.parts.db;
        let definitions = &self.rpc.parts.definitions;
        let map = definitions.membership.refresh().await?;
        let hosts = map.hosts();
        let now_ms = millis(db.unix_time());
        let ahead_ms = self.rpc.journal.ahead_ms();
        let since_ms = *(selection.since_ms).get_or_insert(now_ms.saturating_sub(DAY_MS));
        let since_ms = since_ms.saturating_add_signed(ahead_ms);
        // An event just before the start must hide the sightings of slower hosts.
        let from_ms = since_ms.saturating_sub(SPREAD_MAX_MS);
        let asked = hosts.iter().map(|it| self.excerpt(it, &map, from_ms));
        let mut answers = join_all(asked).await;
        // Another host may have seen an unobserved event happen before the start.
        let all = answers.iter().flatten().flat_map(|it| &it.events);
        let recent = all.filter(|it| it.last_ms() >= since_ms);
        let earliest = recent.filter_map(|it| it.earliest_ms).min();
        if let Some(earliest) = earliest.filter(|it| *it < since_ms) {
            let from_ms = earliest.saturating_sub(SPREAD_MAX_MS);
            let answered = hosts.iter().zip(&mut answers).filter(|it| it.1.is_ok());
            let map = &map;
            let again = answered.map(|(host, answer)| async move {
                *answer = self.excerpt(host, map, from_ms).await;
            });
            join_all(again).await;
        }
        self.close_idle_channels();

        let answered = hosts.iter().zip(&answers);
        let answered =
            answered.filter_map(|(host, it)| Some((host.id.as_str(), it.as_ref().ok()?)));
        let directory = directory::update(&hosts, &definitions.network_store.known());
        // Accept an address or a short name, as other commands do. A full name also selects removed hosts.
        if let Some(wanted) = &mut selection.host
            && let [id] = directory.find_hosts(wanted)[..]
            && !directory.host(id).eq_ignore_ascii_case(wanted)
        {
            id.clone_into(wanted);
        }
        let (events, ongoing) = list(&Vec::from_iter(answered), &selection, (now_ms, ahead_ms));
        let sources = hosts.iter().zip(&answers);
        let sources =
            sources.map(|(it, answer)| source(it, directory.host(it.id.as_str()), answer));
        let mut sources = Vec::from_iter(sources);
        sources.sort_by_cached_key(|it| natural(&it.name));
        Ok(Events {
            node: db.id().to_string(),
            now_ms,
            hosts: sources,
            events,
            ongoing,
        })
    }

    async fn excerpt(&self, host: &Host, map: &HostMap, since_ms: u64) -> Result<Excerpt, String> {
        let db = &self.rpc.parts.db;
        if host.id == *db.id() {
            // A task finishes the write to the file also if the client gives up.
            let journal = self.rpc.journal.clone();
            let read = tasks::spawn_request(async move { journal.excerpt(since_ms, None).await });
            let read = timeout(FULL_MAX, read)
                .await
                .map_err(|_| no_answer(FULL_MAX))?;
            return read.map_err(|it| it.to_string())?;
        }
        self.rpc.check_member()?;
        let member = map.get(&host.id).and_then(|it| it.member.as_ref());
        let peer = member.and_then(peer).ok_or("its address is not known")?;
        let limit = if host.is_up { ANSWER_MAX } else { UNLIKELY_MAX };
        let limit = with_round_trips(limit, member.and_then(|it| it.round_trip));
        let open = self.channels.lock().remove(&peer).map(|(_, it)| it);
        let now_ms = self.rpc.journal.time_ms();
        let asked = Request::Events { since_ms, now_ms };
        let (excerpt, _, channel) = request(db, &peer, open, &asked, limit).await?;
        self.channels.lock().insert(peer, (now(), channel));
        Ok(excerpt)
    }

    fn close_idle_channels(&self) {
        let channels = Arc::clone(&self.channels);
        tasks::spawn_request(async move {
            sleep(KEEP).await;
            channels.lock().retain(|_, (used, _)| now() < *used + KEEP);
        });
    }
}

fn source(host: &Host, name: &str, answer: &Result<Excerpt, String>) -> EventSource {
    let (state, reason) = match answer {
        Ok(excerpt) => (HostState::Up, excerpt.problem.as_deref()),
        Err(it) => (without_answer(host), Some(it.as_str())),
    };
    EventSource {
        node: host.id.to_string(),
        name: name.to_owned(),
        state,
        reason: reason.map(one_line),
    }
}
