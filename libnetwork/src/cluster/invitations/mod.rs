//! Invitations: secrets that a new host exchanges for the gossip keys, a limited number of times and for a limited time.
//!
//! Tables have no transactions, so one host, the *issuer*, counts the uses in a file. Each use is on its disk before it answers. The
//! secret is the key of a [`Guest`]. It follows from the gossip keys, so no file, route or message has it, and a rotation ends it.
//!
//! The new host signs its request with a key of its own, the *claim*, and the answer is sealed to that key. So a used invitation does
//! not decrypt a recorded answer.

mod ledger;
mod redeem;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use networkdb::internal::NetworkDb;
use networkdb::internal::identity::Attestation;
use networkdb::internal::node::{Guest, GuestRequest};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tracing::{debug, info};

use self::ledger::Ledger;
pub use self::ledger::{End, LIFE_MAX, Record, Refusal, USES_MAX};
pub use self::redeem::{RedeemError, redeem};
use super::Definitions;
use super::rotation::{Keys, Mismatch, Ring};
use crate::membership::Membership;

/// Takes the place of the cluster's name in the signature of a request.
const PURPOSE: &str = "invitation";

/// The response of an issuer, in JSON: a sealed [`Grant`].
type Response = Result<Vec<u8>, Refusal>;

/// The place at which a host keeps its invitations.
#[async_trait]
pub trait LedgerFile: fmt::Display + fmt::Debug + Send + Sync {
    /// Returns `None` if there is no file.
    fn read(&self) -> Result<Option<String>, String>;

    /// Replaces the text. It is on the disk when this returns.
    async fn write(&self, text: String) -> Result<(), String>;
}

/// All that a token has, except for the settings.
#[derive(Deserialize, Serialize)]
#[expect(missing_debug_implementations, reason = "it has the gossip keys")]
pub struct Grant {
    pub keys: Vec<String>,
    pub former: Vec<u32>,
    pub members: Vec<SocketAddr>,
    /// Addresses of members that have the other IP version, too.
    pub others: Vec<SocketAddr>,
    pub further: Vec<String>,
}

/// A new invitation.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Issued {
    pub record: Record,
    /// The addresses and names of its issuer, with ports.
    pub addresses: Vec<String>,
}

/// The invitations of this host. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Invitations {
    db: NetworkDb,
    membership: Membership,
    keys: Keys,
    /// `None` without a state directory. Locked during a change.
    file: Arc<Mutex<Option<Arc<dyn LedgerFile>>>>,
}

impl Invitations {
    #[must_use]
    pub fn new(definitions: &Definitions, keys: &Keys, file: Option<Arc<dyn LedgerFile>>) -> Self {
        Self {
            db: definitions.node.clone(),
            membership: definitions.membership.clone(),
            keys: keys.clone(),
            file: Arc::new(Mutex::new(file)),
        }
    }

    /// Issues an invitation that lasts `life` seconds. The number must be random.
    pub async fn issue(&self, number: u64, life: u64, uses: u16) -> Result<Issued, String> {
        let added = self.change(|ledger, ring, now| {
            let record = Record::new((number, self.key_id(number, ring)), now, life, uses)?;
            ledger.add(record.clone()).map(|()| record)
        });
        let record = added.await??;
        info!(invitation = show(number), life, uses, "invitation issued");
        Ok(Issued {
            record,
            addresses: self.membership.own_addresses(),
        })
    }

    /// Lists the invitations, the oldest first.
    pub async fn list(&self) -> Result<Vec<Record>, String> {
        let (Some(file), Some(ring)) = (self.file.lock().await.clone(), self.keys.ring()) else {
            return Ok(Vec::new());
        };
        let mut ledger = read(&*file)?;
        ledger.end_outdated(self.db.unix_time().as_secs(), |it| self.key_id(it, &ring));
        Ok(ledger.records().cloned().collect())
    }

    /// Ends an invitation. Returns `None` if this host has none with the number.
    pub async fn revoke(&self, number: u64) -> Result<Option<Record>, String> {
        if self.list().await?.iter().all(|it| it.number != number) {
            return Ok(None);
        }
        let revoked = self.change(|ledger, _, _| ledger.revoke(number)).await?;
        info!(invitation = show(number), "invitation revoked");
        Ok(revoked)
    }

    /// Answers new hosts one by one, until the node stops.
    pub async fn serve(self) {
        let Ok(mut requests) = self.db.accept_guests().await else {
            return;
        };
        while let Some(request) = requests.recv().await {
            let response = self.answer(&request).await;
            if let Err(refusal) = &response {
                debug!(invitation = show(request.guest.number), from = %request.from, ?refusal, "invitation refused");
            }
            request.respond(serde_json::to_vec(&response).expect("plain data").into());
        }
    }

    async fn answer(&self, request: &GuestRequest) -> Response {
        let invalid = || Refusal::Failed("it cannot read the request".to_owned());
        let claim = Attestation::decode(&request.body, PURPOSE).ok_or_else(invalid)?;
        let (number, from) = (request.guest.number, request.from.ip().to_canonical());
        let name = String::from_utf8_lossy(claim.statement());
        self.check_key().await.map_err(Refusal::Failed)?;
        let admitted = self.change(|ledger, ring, now| {
            // The keys may have changed since the hello.
            if self.guest(number, ring) != request.guest {
                return Err(Refusal::Ended(End::Rotated));
            }
            ledger.admit(number, now, claim.tag().0, (from, &name))?;
            Ok(self.grant(ring))
        });
        let grant = admitted.await.map_err(Refusal::Failed)??;
        info!(invitation = show(number), %from, "gossip keys sent to an invited host");
        claim
            .seal(&serde_json::to_vec(&grant).expect("plain data"))
            .ok_or_else(invalid)
    }

    /// Returns an error if this host has seen that the others have a later key.
    async fn check_key(&self) -> Result<(), String> {
        let refused = self.db.status().await.map_err(|it| it.to_string())?.refused;
        let mismatches = self
            .keys
            .mismatches(&refused, self.membership.map().lives());
        match mismatches.values().any(|it| *it == Mismatch::Ours) {
            true => Err("it has missed a rotation of the gossip key".to_owned()),
            false => Ok(()),
        }
    }

    fn grant(&self, ring: &Ring) -> Grant {
        let addresses = self.membership.token_addresses();
        Grant {
            keys: ring.lines(),
            former: ring.former.clone(),
            members: addresses.members,
            others: self.membership.addresses_of_other_version(),
            further: addresses.further,
        }
    }

    /// Changes the file. `change` gets the gossip keys and the time.
    async fn change<T>(
        &self,
        change: impl FnOnce(&mut Ledger, &Ring, u64) -> T,
    ) -> Result<T, String> {
        let file = self.file.lock().await;
        let file = file.as_deref().ok_or("it has no state directory")?;
        let ring = self.keys.ring().ok_or("it has no key file")?;
        let (before, now) = (read(file)?, self.db.unix_time().as_secs());
        let mut ledger = before.clone();
        ledger.end_outdated(now, |it| self.key_id(it, &ring));
        let result = change(&mut ledger, &ring, now);
        if ledger != before {
            file.write(serde_json::to_string(&ledger).expect("plain data"))
                .await?;
        }
        Ok(result)
    }

    fn guest(&self, number: u64, ring: &Ring) -> Guest {
        Guest::of(number, self.db.id().tag(), &ring.keyring())
    }

    fn key_id(&self, number: u64, ring: &Ring) -> u32 {
        u32::from_be_bytes(self.guest(number, ring).key.id().0)
    }
}

/// Returns the id that users see.
#[must_use]
pub fn show(number: u64) -> String {
    format!("{number:016x}")
}

fn read(file: &dyn LedgerFile) -> Result<Ledger, String> {
    let damaged =
        |error| format!("{file} is damaged ({error}); delete it, which ends its invitations");
    file.read()?.map_or_else(
        || Ok(Ledger::default()),
        |text| serde_json::from_str(&text).map_err(damaged),
    )
}
