//! The invitations that one host has issued, and the rules for their use. Does no I/O.

use std::net::IpAddr;
use std::time::Duration;

use networkdb::internal::NodeTag;
use serde::{Deserialize, Serialize};

/// Longest life of an invitation.
pub const LIFE_MAX: Duration = Duration::from_secs(90 * 24 * 3_600);

/// Limit on the hosts that one invitation admits.
pub const USES_MAX: u16 = 1_000;

/// Limit on the invitations that a host stores. At the limit, a new invitation replaces the oldest one that has ended.
const RECORDS_MAX: usize = 256;

/// Number of the most recently admitted hosts that a record lists.
const NAMED_MAX: usize = 4;

/// Number of seconds that the clock may be set back before an invitation is refused.
const CLOCK_STEP_MAX: u64 = 60;

/// An invitation without its secret. Times are seconds since the Unix epoch, by the clock of its issuer.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Record {
    pub number: u64,
    /// Id of the invitation's secret. The secret is derived from the gossip keys, so another id shows a key rotation.
    pub key: u32,
    pub(super) created: u64,
    pub expires: u64,
    pub uses: u16,
    pub used: u16,
    /// The last hosts that have used the invitation, each with its source address and the name that the host has given.
    pub hosts: Vec<(IpAddr, String)>,
    /// The reason why the invitation has ended. Once set, it stays set, even if the clock or the keys change back.
    end: Option<End>,
    /// Tag of its issuer. `None` in a record that release 0.1.4 has stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) issuer: Option<u64>,
}

/// Why an invitation admits no further host.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum End {
    Used,
    Expired,
    Revoked,
    /// The gossip keys have changed.
    Rotated,
}

/// Why the issuer has sent no keys.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Refusal {
    Ended(End),
    /// The issuer has no record of the invitation.
    Unknown,
    /// The issuer cannot decide now. The invitation may still be valid.
    Failed(String),
    /// The requesting node was permanently removed from the cluster. The invitation stays valid for other nodes.
    Removed,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct Entry {
    record: Record,
    /// The tags of the keys of the admitted hosts. These hosts may repeat their request, because an answer can be lost.
    claims: Vec<u64>,
}

/// Content of the file, the oldest invitation first.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Ledger {
    invitations: Vec<Entry>,
    /// Identifies the node and the file for which this ledger was written. `None` in a file that release 0.1.4 has
    /// stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    owner: Option<String>,
}

impl Record {
    /// Returns a new invitation, or the limit that it exceeds.
    pub(super) fn new(
        (number, key): (u64, u32),
        now: u64,
        life: u64,
        uses: u16,
    ) -> Result<Self, String> {
        if !(1..=LIFE_MAX.as_secs()).contains(&life) || !(1..=USES_MAX).contains(&uses) {
            return Err(format!(
                "an invitation lasts from 1 second to 90 days, and has 1 to {USES_MAX} uses"
            ));
        }
        Ok(Self {
            number,
            key,
            created: now,
            expires: now.saturating_add(life),
            uses,
            used: 0,
            hosts: Vec::new(),
            end: None,
            issuer: None,
        })
    }

    /// Returns why the invitation has ended, or `None` while it admits further hosts.
    #[must_use]
    pub fn end(&self) -> Option<End> {
        // `Used` takes priority, because a user must learn of a use even after the invitation has expired.
        (self.used >= self.uses).then_some(End::Used).or(self.end)
    }
}

impl Ledger {
    pub(super) fn records(&self) -> impl Iterator<Item = &Record> {
        self.invitations.iter().map(|it| &it.record)
    }

    /// Returns the invitations that can still return the keys, at least to a host that asks again.
    pub(super) fn unended(&self) -> impl Iterator<Item = &Record> {
        self.records().filter(|it| it.end.is_none())
    }

    /// Makes this node the owner of the file, and returns the number of invitations that are dropped.
    ///
    /// If the file is a copy or a restored backup, all invitations are dropped. Such a file does not show whether they
    /// were used or have ended since, and the host that issued them may still be running.
    pub(super) fn adopt(&mut self, own: NodeTag, origin: &str) -> usize {
        let owner = owner(own, origin);
        match self.owner.replace(owner.clone()) {
            Some(other) if other != owner => self.invitations.drain(..).count(),
            Some(_) | None => 0,
        }
    }

    /// Returns the content of a new file.
    pub(super) fn into_text(mut self, own: NodeTag, origin: &str) -> String {
        self.owner = Some(owner(own, origin));
        serde_json::to_string(&self).expect("plain data")
    }

    /// Stores `own` as the issuer of each record that has no issuer yet and for which `is_own` returns true.
    pub(super) fn mark_own(&mut self, own: NodeTag, is_own: impl Fn(&Record) -> bool) {
        for Entry { record, .. } in &mut self.invitations {
            record.issuer = record.issuer.or_else(|| is_own(record).then_some(own.0));
        }
    }

    /// Ends the invitations whose time is over, and those for which `other` returns an end.
    pub(super) fn end_outdated(&mut self, now: u64, other: impl Fn(&Record) -> Option<End>) {
        for Entry { record, claims } in &mut self.invitations {
            let expired = (now >= record.expires).then_some(End::Expired);
            record.end = record.end.or(expired).or_else(|| other(record));
            if record.end.is_some() {
                claims.clear();
            }
        }
    }

    pub(super) fn add(&mut self, record: Record) -> Result<(), String> {
        if self.invitations.len() >= RECORDS_MAX {
            let ended = self.records().position(|it| it.end().is_some());
            let full = || {
                format!(
                    "it has {RECORDS_MAX} open invitations; revoke some, or invite many hosts with --uses"
                )
            };
            self.invitations.remove(ended.ok_or_else(full)?);
        }
        self.invitations.push(Entry {
            record,
            claims: Vec::new(),
        });
        Ok(())
    }

    /// Ends an invitation unless it has ended, and returns it.
    pub(super) fn end(&mut self, number: u64, end: End) -> Option<Record> {
        let record = &mut self.find(number)?.record;
        record.end.get_or_insert(end);
        Some(record.clone())
    }

    /// Counts the use by the holder of a key, unless that was counted before.
    pub(super) fn admit(
        &mut self,
        number: u64,
        now: u64,
        claim: u64,
        (from, name): (IpAddr, &str),
    ) -> Result<(), Refusal> {
        let Entry { record, claims } = self.find(number).ok_or(Refusal::Unknown)?;
        let is_repeated = claims.contains(&claim) && record.end.is_none();
        if let Some(end) = record.end().filter(|_| !is_repeated) {
            return Err(Refusal::Ended(end));
        }
        if now.saturating_add(CLOCK_STEP_MAX) < record.created {
            return Err(Refusal::Failed(
                "its clock was set back, so it does not know the age of the invitation".to_owned(),
            ));
        }
        if !is_repeated {
            claims.push(claim);
            record.used += 1;
            record.hosts.insert(0, (from, name.to_owned()));
            record.hosts.truncate(NAMED_MAX);
        }
        Ok(())
    }

    fn find(&mut self, number: u64) -> Option<&mut Entry> {
        self.invitations
            .iter_mut()
            .find(|it| it.record.number == number)
    }
}

fn owner(node: NodeTag, origin: &str) -> String {
    format!("{node} {origin}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admit(ledger: &mut Ledger, number: u64, now: u64) -> Result<(), Refusal> {
        ledger.end_outdated(now, |_| None);
        ledger.admit(number, now, 7, ([192, 0, 2, 1].into(), "host"))
    }

    fn record(number: u64) -> Record {
        Record::new((number, 0), 1_000, 100, 1).unwrap()
    }

    #[test]
    fn file_of_9be56385_is_read_whole() {
        let text = include_bytes!("../../../../testkit/released/tests/9be56385/invitations.json");
        let mut ledger: Ledger = crate::released::read_whole(text);
        let own = NodeTag(0x86b4_147b_e5f1_b207);
        assert_eq!(ledger.adopt(own, "1799504840235734821 "), 0);
    }

    #[test]
    fn file_of_f92478e3_is_read_whole() {
        let text = include_bytes!("../../../../testkit/released/tests/f92478e3/invitations.json");
        let mut ledger: Ledger = crate::released::read_whole(text);
        let own = NodeTag(0xf7fc_696d_6a50_c59b);
        assert_eq!(ledger.adopt(own, "1799156908729305257 "), 0);
    }

    #[test]
    fn file_of_b3d71a64_is_read_whole_and_stays_with_its_owner() {
        let text = include_bytes!("../../../../testkit/released/tests/b3d71a64/invitations.json");
        let mut ledger: Ledger = crate::released::read_whole(text);
        let own = NodeTag(0xff84_a20f_6c5f_1952);
        assert_eq!(ledger.adopt(own, "1799076677712181875 "), 0);
        assert_eq!(ledger.adopt(own, "1 "), 8);
    }

    #[test]
    fn file_of_bb8fc22c_is_read_whole() {
        let text = include_bytes!("../../../../testkit/released/tests/bb8fc22c/invitations.json");
        let mut ledger: Ledger = crate::released::read_whole(text);
        // The host that has used it asks again, and then another one.
        let mut ask = |claim| {
            let host = ([192, 0, 2, 1].into(), "late");
            ledger.admit(0x462d_92f7_7b90_2a36, 1_798_930_006, claim, host)
        };
        assert_eq!(ask(3_725_011_522_477_671_411), Ok(()));
        assert_eq!(ask(1), Err(Refusal::Ended(End::Used)));
    }

    #[test]
    fn clock_that_steps_back_revives_nothing() {
        let mut ledger = Ledger::default();
        ledger.add(record(1)).unwrap();
        assert!(matches!(admit(&mut ledger, 1, 0), Err(Refusal::Failed(_))));
        for now in [1_100, 1_050] {
            assert_eq!(
                admit(&mut ledger, 1, now),
                Err(Refusal::Ended(End::Expired))
            );
        }
    }

    #[test]
    fn full_ledger_forgets_only_what_has_ended() {
        let mut ledger = Ledger::default();
        (0..256).for_each(|it| ledger.add(record(it)).unwrap());
        assert!(ledger.add(record(256)).is_err());
        ledger.end(9, End::Revoked);
        ledger.add(record(256)).unwrap();
        assert_eq!(
            [0, 9].map(|it| admit(&mut ledger, it, 1_000)),
            [Ok(()), Err(Refusal::Unknown)]
        );
    }
}
