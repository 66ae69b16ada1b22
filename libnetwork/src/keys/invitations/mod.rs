//! Invitations: secrets that a new host exchanges for the gossip keys, a limited number of times and for a limited time.
//!
//! Tables have no transactions, so one host, the *issuer*, counts the uses in a file. The issuer writes each use to its
//! disk before it answers. The secret is the key of a [`Guest`]. The secret is derived from the gossip keys, so it is
//! never stored or sent, and a key rotation invalidates it.
//!
//! The new host signs its request with a key of its own, the *claim*, and the answer is encrypted for that key. Someone
//! who finds a used invitation therefore cannot decrypt a recorded answer.
//!
//! The issuer reports that an invitation has ended only after storing that, so a change of the clock or of the keys
//! cannot revive it.
//!
//! Tests: `libnetwork/tests/clusters/invitations.rs`, `setup/invitations.bats`.

mod attempts;
mod deadlines;
mod exchange;
mod ledger;
mod redeem;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base::tasks;
use networkdb::Keyring;
use networkdb::internal::node::{Guest, GuestRequest};
use networkdb::internal::{Node, NodeTag};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::sleep;
use tracing::{debug, info, warn};

use self::attempts::Attempts;
use self::deadlines::{Deadlines, Time};
pub use self::exchange::{Claim, Fingerprint};
use self::exchange::{Request, Response, encode_answer};
use self::ledger::Ledger;
pub use self::ledger::{End, LIFE_MAX, Record, Refusal, USES_MAX};
pub use self::redeem::{RedeemError, redeem_claim};
use super::rotation::{Keys, Mismatch, Ring};
use crate::hosts::membership::{Membership, Revocations};
use crate::store::Definitions;

/// Interval at which an issuer reads the clock, while it has an invitation that has not ended.
const PERIOD: Duration = Duration::from_secs(1);

/// Number of activities that wait for the agent. Further ones are dropped.
const ACTIVITIES_MAX: usize = 1_000;

/// The place at which a host keeps its invitations.
#[async_trait]
pub trait LedgerFile: fmt::Display + fmt::Debug + Send + Sync {
    /// Returns `None` if there is no file.
    fn read(&self) -> Result<Option<String>, String>;

    /// Replaces the file, and syncs it to the disk. `text` is called with the origin of the new file.
    async fn write(&self, text: Content) -> Result<(), String>;

    /// Returns a value that identifies this very file. It differs for a copy and for a restored backup, as far as the
    /// storage can detect that.
    fn origin(&self) -> String {
        String::new()
    }
}

/// A function that takes the [origin](LedgerFile::origin) of a file, and returns the text to write to that file.
pub type Content = Box<dyn FnOnce(&str) -> String + Send>;

/// The answer to an admitted host: the content of a join token, except for the settings.
#[derive(Deserialize, Serialize)]
#[expect(missing_debug_implementations, reason = "it has the gossip keys")]
pub struct Grant {
    pub keys: Vec<String>,
    pub former: Vec<u32>,
    pub unreplaced: Option<u32>,
    pub members: Vec<SocketAddr>,
    /// Addresses of members in the other IP version.
    pub others: Vec<SocketAddr>,
    pub further: Vec<String>,
}

/// A new invitation.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Issued {
    pub record: Record,
    /// The addresses and names of its issuer, with ports.
    pub addresses: Vec<String>,
    /// The fingerprint of the issuer's key.
    pub fingerprint: Fingerprint,
}

/// Something that has happened to an invitation.
#[derive(Clone, Debug)]
pub enum Activity {
    Issued {
        seconds: u64,
        uses: u16,
    },
    /// A host that calls itself `name` has got the gossip keys.
    Used {
        name: String,
        from: IpAddr,
    },
}

/// The invitations of this host. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Invitations {
    db: Node,
    membership: Membership,
    keys: Keys,
    /// The file that stores the invitations. `None` if the host has no state directory.
    file: Option<Arc<dyn LedgerFile>>,
    /// The state that is kept in memory. Its lock is held while the file is changed.
    state: Arc<Mutex<State>>,
    issued: Arc<Notify>,
    /// Each activity has its Unix time and the number of its invitation.
    activities: Arc<parking_lot::Mutex<Vec<(Duration, u64, Activity)>>>,
}

#[derive(Debug)]
struct State {
    deadlines: Deadlines,
    /// Shows each change of the gossip keys, also one that was undone.
    keyring: watch::Receiver<Option<Keyring>>,
}

impl State {
    /// Checks the deadlines. Returns true if the end of an invitation still has to be stored.
    fn observe(&mut self, now: Time) -> bool {
        let has_rotated = self.keyring.borrow_and_update().has_changed();
        self.deadlines.observe(now, has_rotated)
    }
}

impl Invitations {
    #[must_use]
    pub fn new(definitions: &Definitions, keys: &Keys, file: Option<Arc<dyn LedgerFile>>) -> Self {
        let db = definitions.node.clone();
        let mut keyring = db.keyring();
        keyring.mark_unchanged();
        let deadlines = Deadlines::default();
        Self {
            db,
            membership: definitions.membership.clone(),
            keys: keys.clone(),
            file,
            state: Arc::new(Mutex::new(State { deadlines, keyring })),
            issued: Arc::default(),
            activities: Arc::default(),
        }
    }

    /// Returns what has happened since the last call, each with its Unix time and the number of its invitation.
    #[must_use]
    pub fn take_activity(&self) -> Vec<(Duration, u64, Activity)> {
        std::mem::take(&mut self.activities.lock())
    }

    fn note(&self, number: u64, activity: Activity) {
        let mut all = self.activities.lock();
        all.push((self.db.unix_time(), number, activity));
        all.truncate(ACTIVITIES_MAX);
    }

    /// Issues an invitation that lasts `life` seconds. The number must be random.
    pub async fn issue(&self, number: u64, life: u64, uses: u16) -> Result<Issued, String> {
        let own = self.db.id().tag();
        if Revocations::read(&self.db).has_tag(own) {
            return Err("it was removed from the cluster for good".to_owned());
        }
        let added = self.change(|ledger, ring, now| {
            let mut record = Record::new((number, key_id(number, own, ring)), now, life, uses)?;
            record.issuer = Some(own.0);
            ledger.add(record.clone()).map(|()| record)
        });
        let record = added.await??;
        self.issued.notify_one();
        info!(invitation = show(number), life, uses, "invitation issued");
        let seconds = life;
        self.note(number, Activity::Issued { seconds, uses });
        Ok(Issued {
            record,
            addresses: self.membership.own_addresses(),
            fingerprint: Fingerprint::of(&self.db.key().public()),
        })
    }

    /// Lists the invitations, the oldest first. The call also stores their ends, so the caller must not cancel it.
    pub async fn list(&self) -> Result<Vec<Record>, String> {
        if self.file.is_none() || self.keys.ring().is_none() {
            return Ok(Vec::new());
        }
        self.change(|ledger, _, _| ledger.records().cloned().collect())
            .await
    }

    /// Ends an invitation. Returns `None` if this host has none with the number.
    pub async fn revoke(&self, number: u64) -> Result<Option<Record>, String> {
        if self.list().await?.iter().all(|it| it.number != number) {
            return Ok(None);
        }
        let revoked = self
            .change(|ledger, _, _| ledger.end(number, End::Revoked))
            .await?;
        info!(invitation = show(number), "invitation revoked");
        Ok(revoked)
    }

    /// Returns true if `node` issued `record`. A host can hold records that it did not issue: a cloned host of release
    /// 0.1.4 keeps the records of the host that it was cloned from.
    ///
    /// The issuer of a record from release 0.1.4 can be identified only until the gossip keys change.
    #[must_use]
    pub fn is_issuer(&self, node: NodeTag, record: &Record) -> bool {
        let has_key = |ring: Ring| key_id(record.number, node, &ring) == record.key;
        record
            .issuer
            .map_or_else(|| self.keys.ring().is_some_and(has_key), |it| it == node.0)
    }

    /// Answers new hosts one by one, and stores the ends of invitations, until the node stops.
    pub async fn serve(self) {
        let Ok(mut requests) = self.db.accept_guests().await else {
            return;
        };
        let mut keyring = self.db.keyring();
        let mut attempts = Attempts::default();
        let mut is_due = true;
        loop {
            if is_due && let Err(error) = self.list().await {
                debug!(%error, "ends of invitations not stored");
            }
            let is_idle = self.state.lock().await.deadlines.is_empty();
            tokio::select! {
                biased;
                Ok(()) = keyring.changed() => {}
                request = requests.recv() => match request {
                    Some(request) => self.respond(request, &mut attempts).await,
                    None => return,
                },
                () = self.issued.notified() => {}
                () = sleep(PERIOD), if !is_idle => {}
            }
            is_due = self.state.lock().await.observe(self.now());
        }
    }

    async fn respond(&self, visit: GuestRequest, attempts: &mut Attempts) {
        let number = visit.guest.number;
        let from = visit.from.ip().to_canonical();
        let request = Request::decode(number, &visit.body);
        let response = match &request {
            Some(request) => self.answer(&visit, request).await,
            None => Err(unreadable()),
        };
        // Log the refusal. The caller has proved that it knows the secret, so a refusal is the best sign of a leaked
        // invitation.
        if let Err(refusal) = &response
            && let Some(omitted) = attempts.count(number, from, tasks::now())
        {
            let name = request.as_ref().map_or("", |it| &it.caller.name);
            warn!(invitation = show(number), %from, ?name, ?refusal, omitted, "invitation refused");
        }
        visit.respond(encode_answer(request.as_ref(), &response, self.db.key()).into());
    }

    async fn answer(&self, visit: &GuestRequest, request: &Request) -> Response {
        let number = visit.guest.number;
        let from = visit.from.ip().to_canonical();
        let Request { claim, caller, .. } = request;
        let node = caller.node.map(NodeTag);
        if node.is_some_and(|it| Revocations::read(&self.db).is_final(it)) {
            return Err(Refusal::Removed);
        }
        let is_outdated = self.has_missed_rotation().await.map_err(Refusal::Failed)?;
        let admitted = self.change(|ledger, ring, now| {
            // This host can detect a missed rotation only while hosts with the newer key keep trying to connect to it.
            // So store now that the invitation has ended, or it would become usable again once those hosts stop trying.
            if is_outdated {
                ledger.end(number, End::Rotated);
            }
            // The keys may have changed since the handshake.
            if Guest::of(number, self.db.id().tag(), &ring.keyring()) != visit.guest {
                return Err(Refusal::Ended(End::Rotated));
            }
            let uses = |it: &Ledger| {
                it.records()
                    .find(|it| it.number == number)
                    .map(|it| it.used)
            };
            let before = uses(ledger);
            ledger.admit(number, now, claim.tag().0, (from, &caller.name))?;
            Ok((self.grant(ring), uses(ledger) != before))
        });
        let (grant, is_first) = admitted.await.map_err(Refusal::Failed)??;
        if let Some(node) = node {
            let readmitted = self.membership.readmit(node).await;
            readmitted.map_err(|it| Refusal::Failed(it.to_string()))?;
        }
        info!(invitation = show(number), %from, "gossip keys sent to an invited host");
        // A new host asks at all addresses of the issuer, and can ask again.
        if is_first {
            let name = caller.name.clone();
            self.note(number, Activity::Used { name, from });
        }
        claim
            .seal(&serde_json::to_vec(&grant).expect("plain data"))
            .ok_or_else(unreadable)
    }

    /// Returns true if this host has detected that the other hosts have a newer gossip key.
    async fn has_missed_rotation(&self) -> Result<bool, String> {
        let refused = self.db.status().await.map_err(|it| it.to_string())?.refused;
        let mismatches = self
            .keys
            .mismatches(&refused, self.membership.map().lives());
        Ok(mismatches.values().any(|it| *it == Mismatch::Ours))
    }

    fn grant(&self, ring: &Ring) -> Grant {
        let addresses = self.membership.token_addresses();
        Grant {
            keys: ring.lines(),
            former: ring.former.clone(),
            unreplaced: ring.unreplaced(),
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
        let mut state = self.state.lock().await;
        let file = self.file.as_deref().ok_or("it has no state directory")?;
        let before = read(file)?;
        let now = self.now();
        let own = self.db.id().tag();
        let mut ledger = before.clone();
        let dropped = ledger.adopt(own, &file.origin());
        state.deadlines.track(&ledger, now);
        state.observe(now);
        let ring = self.keys.ring().ok_or("it has no key file")?;
        let has_key = |it: &Record| key_id(it.number, own, &ring) == it.key;
        ledger.mark_own(own, has_key);
        ledger.end_outdated(now.unix, |it| {
            let noted = state.deadlines.end(it.number);
            noted.or_else(|| (!has_key(it)).then_some(End::Rotated))
        });
        let result = change(&mut ledger, &ring, now.unix);
        // A host that has issued nothing gets no file.
        if ledger != before && ledger.records().chain(before.records()).next().is_some() {
            let written = ledger.clone();
            file.write(Box::new(move |origin| written.into_text(own, origin)))
                .await?;
        }
        state.deadlines.track(&ledger, now);
        if dropped > 0 {
            warn!(
                dropped,
                "invitations dropped, because the state directory is a copy or a backup, or has a new key"
            );
        }
        Ok(result)
    }

    fn now(&self) -> Time {
        Time {
            unix: self.db.unix_time().as_secs(),
            monotonic: tasks::now(),
        }
    }
}

/// Returns the id that users see.
#[must_use]
pub fn show(number: u64) -> String {
    format!("{number:016x}")
}

fn key_id(number: u64, issuer: NodeTag, ring: &Ring) -> u32 {
    u32::from_be_bytes(Guest::of(number, issuer, &ring.keyring()).key.id().0)
}

fn unreadable() -> Refusal {
    Refusal::Failed("it cannot read the request".to_owned())
}

fn read(file: &dyn LedgerFile) -> Result<Ledger, String> {
    let damaged =
        |error| format!("{file} is damaged ({error}); delete it, which revokes its invitations");
    file.read()?.map_or_else(
        || Ok(Ledger::default()),
        |text| serde_json::from_str(&text).map_err(damaged),
    )
}
