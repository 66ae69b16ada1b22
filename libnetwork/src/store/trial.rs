//! Turns encryption on in a cluster that has not chosen the setting, as soon as the tunnels of all hosts work.
//!
//! The rules are in [`encryption_default`](crate::hosts::encryption_default).

use std::time::Duration;

use networkdb::internal::engine::RecordRef;
use tokio::time::sleep;
use tracing::info;

use super::{Definitions, EncryptionError, SECURITY, cluster, table_name};
use crate::fault::{Coded, Subject, codes, report};
use crate::hosts::encryption_default::Trial;
use crate::hosts::list::{Host, host_list};
use crate::hosts::membership::bootstrap::{DEFAULT, is_chosen};

/// Pause between two looks at the hosts.
const PAUSE: Duration = Duration::from_secs(1);
/// Further pause after a test that has failed on some host.
const RETRY_PAUSE: Duration = Duration::from_secs(4);

/// The next step of a cluster that has not chosen the setting.
#[derive(Debug)]
enum Verdict {
    /// A test is pointless, because a host cannot take part.
    Wait(Coded),
    /// Test the tunnels. An earlier test may have failed.
    Test(Option<Coded>),
    Encrypt,
}

impl Verdict {
    /// Judges the hosts of a cluster. A host without a current record has no trial.
    fn of(hosts: &[(Host, Option<Trial>)]) -> Self {
        let missing = hosts.iter().filter(|it| !it.0.is_up || it.1.is_none());
        let missing = Vec::from_iter(missing.map(|it| it.0.clone()));
        if !missing.is_empty() {
            return Self::Wait(codes::encryption_awaits_hosts(host_list(&missing)));
        }
        let failure = hosts.iter().find_map(|(host, trial)| match trial {
            Some(Trial::Failed(reason)) => Some((host.id.as_str(), reason)),
            Some(Trial::Waiting | Trial::Passed) | None => None,
        });
        match hosts.iter().all(|it| it.1 == Some(Trial::Passed)) {
            true => Self::Encrypt,
            false => Self::Test(failure.map(|it| codes::encryption_awaits_tunnels(it.0, it.1))),
        }
    }
}

impl Definitions {
    /// Runs until the cluster has chosen whether new networks are encrypted. `test` tests the tunnels from this host to
    /// some hosts. `has_chosen` is true if the operator has made a choice that the tables do not show.
    pub async fn encrypt_by_default<F: Future<Output = Result<(), String>>>(
        &self,
        has_chosen: bool,
        test: impl Fn(Vec<Host>) -> F,
    ) {
        loop {
            let step = self.take_step(has_chosen, &test).await;
            let is_done = matches!(step, Ok(true));
            report(&self.faults, "encrypt new networks", &step.map(drop));
            if is_done {
                break;
            }
            sleep(PAUSE).await;
        }
        self.membership.first_sync().set_trial(None);
        self.report_obstacle(None);
    }

    /// Returns true if the cluster has chosen.
    async fn take_step<F: Future<Output = Result<(), String>>>(
        &self,
        has_chosen: bool,
        test: &impl Fn(Vec<Host>) -> F,
    ) -> Result<bool, EncryptionError> {
        let own = self.membership.first_sync();
        self.membership.attach().await?;
        if !self.membership.await_tables().await? {
            return Ok(false);
        }
        self.network_store.write_setting().await?;
        if has_chosen || self.was_ever_on() || is_chosen(self.node.store()) {
            self.network_store.note_choice().await?;
            return Ok(true);
        }
        let trials = self.membership.trials().await?;
        match Verdict::of(&trials) {
            Verdict::Wait(cause) => {
                own.set_trial(Some(Trial::Waiting));
                self.report_obstacle(Some(cause));
            }
            Verdict::Test(cause) => {
                let has_failed = cause.is_some();
                self.report_obstacle(cause);
                let tested = test(trials.into_iter().map(|it| it.0).collect()).await;
                own.set_trial(Some(tested.map_or_else(Trial::Failed, |()| Trial::Passed)));
                sleep(RETRY_PAUSE * u32::from(has_failed)).await;
            }
            Verdict::Encrypt => {
                self.encrypt_new_networks(true).await?;
                info!("the tunnels of all hosts work, so new networks are encrypted from now on");
            }
        }
        Ok(false)
    }

    /// Returns true if encryption is on, or if a tombstone shows that an operator has turned it off.
    fn was_ever_on(&self) -> bool {
        let tables = self.node.store().network(&cluster());
        let entries = tables.and_then(|it| it.table(&table_name(SECURITY)));
        entries.is_some_and(|it| it.inspect(DEFAULT, |_: &RecordRef<'_>| ()).is_some())
    }

    /// Only a host with a data path reports, because a cluster without any has no traffic to encrypt.
    fn report_obstacle(&self, cause: Option<Coded>) {
        let cause = cause.filter(|_| self.membership.device().is_some());
        let fault = cause.map(|it| it.of(Subject::Program("WireGuard".to_owned())));
        self.faults.set("encryption", "trial", fault);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encryption_begins_only_when_every_host_is_up_and_has_passed() {
        use Trial::{Failed, Passed, Waiting};
        let judge = |is_up, trial| {
            let mut host = Host::new(crate::model::ipam::leases::tests::host(1), None, None);
            host.is_up = true;
            let other = Host {
                is_up,
                ..host.clone()
            };
            Verdict::of(&[(host, Some(Passed)), (other, trial)])
        };
        assert!(matches!(judge(true, None), Verdict::Wait(_)));
        assert!(matches!(judge(false, Some(Passed)), Verdict::Wait(_)));
        assert!(matches!(judge(true, Some(Waiting)), Verdict::Test(None)));
        let failed = judge(true, Some(Failed("UDP port 1".to_owned())));
        assert!(matches!(failed, Verdict::Test(Some(it)) if it.text().contains("UDP port 1")));
        assert!(matches!(judge(true, Some(Passed)), Verdict::Encrypt));
    }
}
