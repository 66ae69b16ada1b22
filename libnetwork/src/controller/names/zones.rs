//! Passes the names of each network to the name server.
//!
//! One task watches each network in which this host has a container. After a restart, the task keeps the names from the
//! earlier run until the names of all hosts are known again.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use base::tasks;
use futures_util::future::OptionFuture;
use networkdb::{Mirror, NetworkId, NodeId};
use overlay_sync::model::record::EndpointRecord;
use overlay_sync::shim::Entry;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Lines, Names};
use crate::controller::NAMES;
use crate::dns::{self, ZoneText};
use crate::drivers::{Driver, Network};
use crate::fault::{Subject, codes};
use crate::model::claims::{self, Claim};
use crate::store::{self, Definitions, NearServices, ServiceWatch};

/// Longest wait for the names of a network when its first container is attached.
const NAMES_WAIT: Duration = Duration::from_secs(1);

/// Interval between two checks whether the names of all hosts are known.
const COMPLETE_PERIOD: Duration = Duration::from_millis(250);

/// Pause after a zone is written, per line of the zone. It limits the CPU use while a large network changes.
const LINE_PAUSE: Duration = Duration::from_micros(5);

impl Names {
    /// Keeps a copy of the services that prefer near containers. Never returns.
    pub(in crate::controller) async fn follow_near(&self, definitions: &Definitions) {
        let mut near = definitions.feed.near.subscribe();
        near.mark_changed();
        while near.changed().await.is_ok() {
            self.near.send_replace(near.borrow_and_update().clone());
        }
    }

    /// Follows the names of a network while this host has a container in it. Returns when the first names are known.
    pub(in crate::controller) async fn follow_network(
        self: &Arc<Self>,
        network: &Network,
        driver: &Arc<dyn Driver>,
    ) {
        if self.name_server_of(network).is_none() {
            return;
        }
        let mut is_known = {
            let mut followed = self.followed.lock();
            let known = followed.entry(network.id.clone()).or_insert_with(|| {
                let (sender, known) = watch::channel(false);
                let names = Arc::clone(self);
                let network = network.clone();
                tasks::spawn("names", follow(names, network, Arc::clone(driver), sender));
                known
            });
            known.clone()
        };
        // A timeout is ignored, because the task keeps running and publishes the names later.
        drop(timeout(NAMES_WAIT, is_known.wait_for(|is_known| *is_known)).await);
    }

    /// Passes the names of a network to the name server.
    fn publish<'a>(
        &self,
        network: &Network,
        lines: impl Iterator<Item = &'a str>,
    ) -> io::Result<()> {
        let Some(shim) = &self.shim else {
            return Ok(());
        };
        let mut text = String::new();
        for line in lines {
            text.push_str(line);
            text.push('\n');
        }
        shim.put(Entry {
            key: dns::zone_key(&network.id),
            text: network.name.to_string(),
            descriptors: vec![dns::file_of(&text)?.into()],
        });
        Ok(())
    }

    /// Returns the names of this host's containers in a network.
    fn own_names(&self, network: &NetworkId) -> Lines {
        let endpoints = self.endpoints.filter(|it| it.network == *network);
        let mut lines = Lines::new();
        for endpoint in endpoints {
            for address in &endpoint.addresses {
                let names = [endpoint.name.as_str()]
                    .into_iter()
                    .chain(endpoint.further_names());
                lines.extend(dns::line_of(address.addr(), names.map(str::to_owned)));
            }
        }
        lines
    }

    /// Stops following a network if this host has no container in it. Returns false if the network is still used.
    fn forget_names(&self, network: &NetworkId) -> bool {
        let mut followed = self.followed.lock();
        if self.endpoints.has_any_in(network) {
            return false;
        }
        followed.remove(network);
        if let Some(shim) = &self.shim {
            shim.remove(&dns::zone_key(network));
        }
        true
    }
}

/// Passes the names of a network to the name server, now and after each change.
async fn follow(
    names: Arc<Names>,
    network: Network,
    driver: Arc<dyn Driver>,
    is_known: watch::Sender<bool>,
) {
    let mut endpoints = names.endpoints.watch();
    let mut records = driver.names(&network.id).await;
    let mut services = store::watch_services(&names.db, &network.id).await;
    let mut of_services = lines_of_services(services.as_ref());
    let prefix = claims::prefix(network.name.as_str());
    let mut claims = claims::table(&names.db).mirror(&prefix).await.ok();
    let (mut reserved, mut namesakes) = read_claims(claims.as_ref(), names.db.id());
    let earlier = names.earlier.lock().remove(&network.id);
    let mut earlier = earlier.unwrap_or_default();
    let mut text = ZoneText::new();
    let mut is_published = false;
    let mut near = names.near.subscribe();
    // The timer is outside of the loop, so that changes of names do not postpone it.
    let mut period = std::pin::pin!(sleep(COMPLETE_PERIOD));
    loop {
        endpoints.mark_unchanged();
        let mut lines = match &records {
            Some(records) => near_names(records, &near.borrow_and_update()),
            None => names.own_names(&network.id),
        };
        lines.extend(earlier.iter().chain(&of_services).chain(&reserved).cloned());
        let current = records.as_ref().map(Mirror::current).unwrap_or_default();
        let all = current.values();
        let own = names.db.id();
        let hosted = current.values().map(|it| (&it.owner, &it.value));
        lines.extend(dns::oldest_lines(hosted, &namesakes, own));
        is_published &= !text.set(all, |it| dns::lines_at(&it.value, it.owner == *own), lines);
        drop(current);
        if !is_published {
            let published = names.publish(&network, text.lines());
            let fault = published.err().map(|error| {
                let name = network.name.to_string();
                codes::names_outdated(&name, error).of(Subject::Network(name))
            });
            is_published = fault.is_none();
            names
                .faults
                .set(NAMES, &format!("zone/{}", network.id), fault);
        }
        is_known.send_replace(true);
        let count = text.lines().len();
        pause_after(count).await;
        // If the names come from records, local endpoints do not affect them. The loop then wakes only when the last
        // endpoint is removed.
        let has_records = records.is_some();
        let own_changed = async {
            while endpoints.changed().await.is_ok()
                && has_records
                && names.endpoints.has_any_in(&network.id)
            {}
        };
        tokio::select! {
            () = changed(records.as_mut()) => {}
            Some(Ok(())) = OptionFuture::from(services.as_mut().map(ServiceWatch::changed)) => of_services = lines_of_services(services.as_ref()),
            () = changed(claims.as_mut()) => (reserved, namesakes) = read_claims(claims.as_ref(), own),
            () = own_changed => {}
            _ = near.changed(), if records.is_some() => {}
            () = &mut period, if !earlier.is_empty() || !is_published => {
                period.set(sleep(COMPLETE_PERIOD));
                if let Some(kept) = driver.unrecorded(&network.id).await {
                    let address = |line: &str| line.split(' ').next()?.parse().ok();
                    earlier.retain(|line| address(line).is_some_and(|it| kept.contains(&it)));
                }
            }
            _ = names.db.stopped() => return,
        }
        if names.forget_names(&network.id) {
            return;
        }
    }
}

/// Pauses after a zone with a number of lines is written.
async fn pause_after(lines: usize) {
    let pause = LINE_PAUSE * u32::try_from(lines).unwrap_or(u32::MAX);
    // Shorter pauses are skipped, because a timer takes at least a millisecond.
    if pause.as_millis() > 0 {
        sleep(pause).await;
    }
}

fn lines_of_services(services: Option<&ServiceWatch>) -> Lines {
    let services = services.into_iter().flat_map(ServiceWatch::services);
    services.flat_map(dns::lines_of_service).collect()
}

/// Returns the lines of the reserved names, and the names that containers with data have on several hosts.
fn read_claims(
    claims: Option<&Mirror<Claim>>,
    me: &NodeId,
) -> (Lines, BTreeMap<String, Vec<NodeId>>) {
    let claims = claims.map(Mirror::current).unwrap_or_default();
    let all = Vec::from_iter(claims.values().map(|it| (&it.owner, &it.value)));
    let names = claims::reserved_names(all.iter().copied(), me);
    let lines = names.iter().filter_map(|it| dns::line_of_reserved(it));
    (lines.collect(), claims::namesakes(all.into_iter()))
}

fn near_names(records: &Mirror<EndpointRecord>, near: &NearServices) -> Lines {
    if near.is_empty() {
        return Lines::new();
    }
    let records = records.current();
    Lines::from_iter(dns::near_lines(
        records.values().map(|it| (&it.owner, &it.value)),
        near,
    ))
}

/// Waits for the next change of the records. Never returns if `records` is `None` or the node has stopped.
async fn changed<T: Send + Sync + 'static>(records: Option<&mut Mirror<T>>) {
    let changed = match records {
        Some(records) => records.changed().await.is_ok(),
        None => false,
    };
    if !changed {
        std::future::pending().await
    }
}
