//! Writes the records of [discovery](crate::discovery), and reads those of all hosts.

mod reader;

use std::collections::BTreeMap;
use std::convert::Infallible;

use networkdb::{BoxError, Key, NetworkId};

use self::reader::Reader;
use super::{Controller, DetachError, Endpoint};
use crate::discovery::{Ciphers, Listing, table};
use crate::model::tables::delete;
use crate::store::Definitions;

/// Name of the holder that keeps this host attached to a network while clients list its containers.
const HOLDER: &str = "discovery";

impl Controller {
    /// Returns the discovery records of `endpoints`, by endpoint id. A value is `None` if the record exists but must be
    /// written again.
    pub(crate) fn own_listings<'a>(
        &self,
        endpoints: impl Iterator<Item = &'a Endpoint>,
    ) -> BTreeMap<Key, Option<Listing>> {
        let db = &self.0.db;
        let mut ciphers = None;
        let found = endpoints.filter_map(|endpoint| {
            let entry = table(db, &endpoint.network)
                .get(endpoint.id.as_str())
                .ok()??;
            let opened = ciphers
                .get_or_insert_with(|| Ciphers::of(db))
                .open(&entry.key, &entry.value);
            let listing = opened.and_then(|(it, is_current)| is_current.then_some(it));
            Some((entry.key, listing))
        });
        found.collect()
    }

    /// Writes or deletes the discovery record of an endpoint. Does nothing if the endpoint was removed.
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

    /// Calls `report` with the containers of a network and their health as this host sees it. The first call comes as
    /// soon as the containers are known, and a further call after each change. This host stays attached to the network
    /// until [`Controller::release_listings`] is called.
    #[doc(hidden)]
    pub async fn follow_listings(
        &self,
        network: &NetworkId,
        definitions: &Definitions,
        report: impl Fn(Vec<Listing>),
    ) -> Result<Infallible, BoxError> {
        self.hold(HOLDER, network).await?;
        Reader::open(self, definitions, network)
            .await?
            .run(report)
            .await
    }

    /// Deletes the stored container lists of all networks for which `is_kept` returns false.
    #[doc(hidden)]
    pub async fn forget_listings(&self, is_kept: impl Fn(&str) -> bool) -> Result<(), BoxError> {
        let last = reader::last_lists(self);
        let keys: Vec<Key> = last.iter().map(|it| it.key).collect();
        for key in keys
            .iter()
            .filter(|it| !is_kept(it.as_str().split('/').next().unwrap_or_default()))
        {
            delete(&last, key.as_str()).await?;
        }
        Ok(())
    }

    /// Releases the networks that this host holds only to list their containers, unless `is_kept` returns true.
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
