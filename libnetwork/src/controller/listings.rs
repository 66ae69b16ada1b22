//! Writes the records of [discovery](crate::discovery), and reads those of all hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use networkdb::{BoxError, Key, NetworkId};
use tokio::time::{sleep, timeout};

use super::{Controller, DetachError, Endpoint};
use crate::discovery::{Ciphers, Listing, table};
use crate::membership::{HostEntry, Membership};
use crate::tables::delete;

/// Stays in a network for the clients that list its containers.
const HOLDER: &str = "discovery";

/// Pause between two looks whether the records of all hosts are known.
const PAUSE: Duration = Duration::from_millis(50);

/// Longest wait for the records of running containers whose agent is down, after a restart of this one.
const UNRECORDED_MAX: Duration = Duration::from_secs(60);

/// Longest wait for a record with the new key, after a rotation.
const ROTATION_MAX: Duration = Duration::from_secs(3);

impl Controller {
    /// Returns the records that some endpoints have. One that must be written again is `None`.
    pub(crate) fn own_listings<'a>(
        &self,
        endpoints: impl Iterator<Item = &'a Endpoint>,
    ) -> BTreeMap<Key, Option<Listing>> {
        let (db, mut ciphers) = (&self.0.db, None);
        let found = endpoints.filter_map(|endpoint| {
            let entry = table(db, &endpoint.network)
                .get(endpoint.id.as_str())
                .ok()??;
            let opened = ciphers
                .get_or_insert_with(|| Ciphers::of(db))
                .open(&entry.key, &entry.value);
            Some((
                entry.key,
                opened
                    .filter(|(_, is_current)| *is_current)
                    .map(|(it, _)| it),
            ))
        });
        found.collect()
    }

    /// Writes or deletes the record of an endpoint, unless that was removed.
    pub(crate) async fn set_listing(
        &self,
        id: &Key,
        listing: Option<&Listing>,
    ) -> Result<(), BoxError> {
        let Some((endpoint, _lock)) = self.0.lock_current(id).await else {
            return Ok(());
        };
        let records = table(&self.0.db, &endpoint.network);
        match listing {
            Some(listing) => drop(
                records
                    .put(id.as_str(), &Ciphers::of(&self.0.db).seal(id, listing))
                    .await?,
            ),
            None => delete(&records, id.as_str()).await?,
        }
        Ok(())
    }

    /// Reports the containers of a network that this host reaches, as soon as they are known and after each change. This host stays in
    /// the network until [`Controller::release_listings`].
    #[doc(hidden)]
    pub async fn follow_listings(
        &self,
        network: &NetworkId,
        membership: &Membership,
        report: impl Fn(Vec<Listing>),
    ) -> Result<Infallible, BoxError> {
        self.hold(HOLDER, network).await?;
        self.await_records(network, membership).await?;
        let mut records = table(&self.0.db, network).mirror("").await?;
        let (mut ignored, mut hosts) = (BTreeSet::new(), membership.watch());
        let reachable = |host: &HostEntry| host.is_reachable_in(network).then_some(());
        loop {
            let (current, mut map) = (records.current(), membership.map());
            if current
                .iter()
                .any(|(_, it)| map.get(&it.owner).and_then(reachable).is_none())
            {
                // The records of a host can be known a moment before its state.
                map = membership.refresh().await?;
            }
            let (ciphers, mut all, mut unreadable) =
                (Ciphers::of(&self.0.db), Vec::new(), BTreeSet::new());
            for (key, entry) in current
                .iter()
                .filter(|(_, it)| map.get(&it.owner).and_then(reachable).is_some())
            {
                match ciphers.open(key, &entry.value) {
                    Some((listing, _)) => all.push(listing),
                    None => drop(unreadable.insert(key.clone())),
                }
            }
            drop(current);
            if !unreadable.is_subset(&ignored) {
                match timeout(ROTATION_MAX, records.changed()).await {
                    Ok(changed) => changed?,
                    Err(_) => ignored = unreadable,
                }
                continue;
            }
            report(all);
            tokio::select! {
                biased;
                changed = records.changed() => changed?,
                () = hosts.changed_in(reachable) => {}
            }
        }
    }

    /// Waits until this host has the records of the others. A list without them would take routes away.
    async fn await_records(
        &self,
        network: &NetworkId,
        membership: &Membership,
    ) -> Result<(), BoxError> {
        let (db, driver) = (&self.0.db, self.0.driver_of(network).await?);
        loop {
            let is_alone = db.peers(network).iter().all(|it| it.id == *db.id());
            let is_known = match driver.unrecorded(network).await {
                Some(missing) => missing.is_empty() || db.status().await?.uptime >= UNRECORDED_MAX,
                None => is_alone && !membership.map().has_down_hosts(),
            };
            if is_known {
                return Ok(());
            }
            sleep(PAUSE).await;
        }
    }

    /// Lets this host leave the networks that it is in only for their lists, except some.
    #[doc(hidden)]
    pub async fn release_listings(
        &self,
        is_kept: impl Fn(&NetworkId) -> bool,
    ) -> Result<(), DetachError> {
        for network in self.held(HOLDER).iter().filter(|it| !is_kept(it)) {
            self.unhold(HOLDER, network).await?;
        }
        Ok(())
    }
}
