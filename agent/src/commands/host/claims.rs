//! Stores claims. A claim is a signing key with which this host requests the gossip keys from the issuer of an
//! invitation. By that signing key, the issuer recognizes a repeated request from the same host. Claims stay on disk
//! until the gossip keys are stored.
//!
//! Each line of the file has the id of an invitation and the random secret of its claim. Every invitation gets a new
//! secret, so two clones of a machine do not share the claim for an invitation that they use after the cloning.

use std::fs;

use anyhow::Result;
use daemon::state::keys::fresh_key;
use daemon::state::private_file::{read_secret, write_private};
use libnetwork::keys::invitations::show;
use networkdb::internal::NodeKey;
use sha2::{Digest as _, Sha256};

use super::home::Home;
use super::service::remove_file;

/// Limit on the claims in the file. At the limit, a new claim replaces the oldest.
const CLAIMS_MAX: usize = 64;

/// The claim to one invitation, and the other claims of this host.
pub(super) struct Claims {
    own: String,
    others: Vec<String>,
}

impl Claims {
    /// Reads the claim to the invitation `number` from the file, or creates one. A new claim is not stored yet.
    pub(super) fn read(home: &Home, number: u64) -> Result<Self> {
        let path = home.claim();
        let id = show(number) + " ";
        let text = path
            .exists()
            .then(|| read_secret(&path.to_string_lossy(), &path));
        let text = text.transpose()?.unwrap_or_default();
        let (mut own, others): (Vec<_>, _) = text
            .lines()
            .map(str::to_owned)
            .partition(|it| it.starts_with(&id));
        let own = own.pop().unwrap_or(id + &fresh_key()?.to_base64());
        Ok(Self { own, others })
    }

    pub(super) fn key(&self) -> NodeKey {
        NodeKey::from_secret(Sha256::digest(&self.own).into())
    }

    pub(super) fn store(&self, home: &Home) -> Result<()> {
        home.create()?;
        let lines = [&self.own].into_iter().chain(&self.others).take(CLAIMS_MAX);
        write_private(&home.claim(), &Vec::from_iter(lines.cloned()).join("\n"))
    }

    /// Removes the claim from the file.
    pub(super) fn discard(&self, home: &Home) -> Result<()> {
        if !self.others.is_empty() {
            return write_private(&home.claim(), &self.others.join("\n"));
        }
        remove_file(&home.claim())?;
        // Removing the directory fails, as intended, if the directory has other files.
        drop(fs::remove_dir(home.dir()));
        Ok(())
    }
}
