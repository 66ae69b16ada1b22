//! Performs the commands that create, update and remove a definition, alike for networks and services.
//!
//! A command is [checked](super::check) as a whole, and then written once. A dry run takes the same steps, and stops before the write.

use std::time::Duration;

use networkdb::internal::engine::{Answers, ConsentError};
use networkdb::{Raw, Table, WriteError};
use tokio::time::sleep;

use super::changes::{ChangeLog, Stored};
use super::{ChangeError, CreateError, Created, EncryptionError, Undefined};
use crate::model::changes::{Change, Set};
use crate::model::ipam::overlaps::REQUEST_TIME_MAX;
use crate::model::networks::Gains;
use crate::model::tables::{cluster, table};

/// Largest number of times that a host proposes a definition while other hosts create conflicting definitions.
const ATTEMPTS_MAX: u32 = 5;

/// Shortest pause before a host proposes a definition again.
const PAUSE: Duration = Duration::from_millis(20);

/// Number of different pause lengths. Each host picks a length by its position among the hosts.
const PAUSES: usize = 8;

/// Selects whether a command is written, or only checked.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Run {
    /// The command takes effect.
    Real,
    /// Nothing changes. The command returns what the real one would.
    Dry,
}

/// The result that a host plans for a creation.
pub(super) enum Proposal<T> {
    /// An equal definition exists.
    Exists(T),
    /// A new definition, with the settings that it turns on.
    New(T, Gains),
}

/// An update that has passed its check.
pub(super) struct Checked<T> {
    /// The settings that the update turns on.
    pub(super) gains: Gains,
    /// The definition after the first part of the update, if that part must merge on its own. The update then leaves two
    /// changes, but still writes its record once.
    pub(super) halfway: Option<T>,
}

impl ChangeLog {
    /// Creates a definition with the consent of all live hosts.
    ///
    /// `propose` gets the number of the attempt, and plans the definition from what this host knows. `object` gets the
    /// answers of the hosts that have accepted the definition. If `object` returns an error, the definition is refused
    /// after all. Does not wait for the disk.
    pub(super) async fn create<T: Stored>(
        &self,
        propose: impl Fn(u32) -> Result<Proposal<T>, CreateError>,
        object: impl Fn(&T, &Answers) -> Option<CreateError>,
        run: Run,
    ) -> Result<Created<T>, CreateError> {
        let records = table(&self.node, T::RECORDS).unsynced();
        let mut attempt = 1;
        loop {
            let definition = match propose(attempt)? {
                Proposal::New(definition, gains) => {
                    self.require(gains).await?;
                    definition
                }
                Proposal::Exists(definition) => {
                    let key = definition.record_key();
                    await_creation(&records, &key).await;
                    if records.get(&key).is_ok_and(|entry| entry.is_some()) {
                        let is_new = false;
                        return Ok(Created { definition, is_new });
                    }
                    continue;
                }
            };
            let is_new = true;
            if run == Run::Dry {
                return Ok(Created { definition, is_new });
            }
            let key = definition.record_key();
            match records
                .create_with_consent(&key, &definition.record())
                .await
            {
                Ok(answers) => {
                    if let Some(error) = object(&definition, &answers) {
                        records.delete(&key).await.map_err(ConsentError::Write)?;
                        return Err(error);
                    }
                    return Ok(Created { definition, is_new });
                }
                // Another host has just created the same or a conflicting definition. This host learns of it during the
                // pause.
                Err(
                    ConsentError::Rejected { .. } | ConsentError::Write(WriteError::Exists { .. }),
                ) if attempt < ATTEMPTS_MAX => sleep(self.pause() * attempt).await,
                Err(error) => return Err(error.into()),
            }
            attempt += 1;
        }
    }

    /// Makes an existing definition the result of this host's creation, unless a command has already confirmed it.
    ///
    /// A record without a change can be the proposal of a host that is cut off. That host deletes the record when its
    /// creation fails, but its tombstone does not include the change of this host, so a merge restores the definition.
    pub(super) async fn adopt<T: Stored>(
        &self,
        key: &str,
        missing: Undefined,
    ) -> Result<(), CreateError> {
        let _changing = self.changing.lock().await;
        loop {
            let held = self.held::<T>(key);
            let definition = held.merged().ok_or(missing.clone())?;
            let is_confirmed = held.changes.last().is_some_and(|it| it.after.is_some());
            if is_confirmed || definition.is_implicit() {
                return Ok(());
            }
            // The change names no setting, so it overrides no concurrent command.
            let mut change = self.new_change(&held, Set::new(), Some(definition));
            change.is_creation = true;
            self.check_size(&change).map_err(ConsentError::Write)?;
            if self
                .commit(&held, &[change])
                .await
                .map_err(ConsentError::Write)?
            {
                return Ok(());
            }
        }
    }

    /// Changes the definition with a key, so that concurrent commands merge.
    ///
    /// `edit` gets the present definition and a copy of it. It changes the copy, and checks the result. `missing` is the
    /// error to return if there is no such definition.
    pub(super) async fn update<T: Stored>(
        &self,
        key: &str,
        edit: impl Fn(&T, &mut T) -> Result<Checked<T>, CreateError>,
        missing: Undefined,
        run: Run,
    ) -> Result<T, ChangeError> {
        let _changing = self.changing.lock().await;
        loop {
            let held = self.held::<T>(key);
            let before = held.merged().ok_or(missing.clone())?;
            let mut after = before.clone();
            let Checked { gains, halfway } = edit(&before, &mut after)?;
            self.require(gains).await?;
            let mut changes: Vec<Change<T>> = Vec::new();
            let mut from = before;
            for to in halfway.into_iter().chain([after.clone()]) {
                let mut change = self.new_change(&held, held.named(&from, &to), Some(to.clone()));
                if !change.is_creation {
                    change.seen = &change.seen - &held.changes.unaffected_by(&change.named);
                }
                change.seen.extend(changes.last().map(|it| it.id.clone()));
                self.check_size(&change)?;
                changes.push(change);
                from = to;
            }
            if run == Run::Dry || self.commit(&held, &changes).await? {
                return Ok(after.including(&held.with(&changes)));
            }
        }
    }

    /// Refuses to turn encryption or isolation on unless every host will enforce it.
    pub(super) async fn require(&self, gains: Gains) -> Result<(), CreateError> {
        if gains.encryption {
            self.require_gossip_key()?;
        }
        if gains.encryption || gains.isolation {
            self.membership.require_fit().await??;
        }
        Ok(())
    }

    /// Refuses encryption if the hosts cannot authenticate each other.
    pub(super) fn require_gossip_key(&self) -> Result<(), EncryptionError> {
        match self.node.keyring().borrow().is_some() {
            true => Ok(()),
            false => Err(EncryptionError::NoGossipKey),
        }
    }

    /// Returns a retry pause that differs between hosts, so that one of two competing hosts retries first.
    fn pause(&self) -> Duration {
        let peers = self.node.peers(&cluster());
        let mut peers = peers.iter().take(PAUSES);
        let position = peers.position(|peer| peer.id == *self.node.id());
        PAUSE * u32::try_from(position.unwrap_or(PAUSES) + 1).unwrap_or(1)
    }
}

/// Waits until a concurrent creation of the definition `key` has finished. The record is not final before then, because
/// the creator deletes it if a host rejects it or does not answer.
pub(super) async fn await_creation(records: &Table<Raw>, key: &str) {
    // A timeout is harmless: no creation runs for longer than this.
    drop(records.await_creation(key, REQUEST_TIME_MAX).await);
}
