//! Follows the remedies of the findings, as an operator does.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use libnetwork::cluster::rotation::TokenFit;
use libnetwork::membership::address::Wanted;
use libnetwork::sites::is_public;
use overlay_sync::relay::is_inner;

use super::World;
use super::check::{Finding, SETTLE};
use super::net::Translation;

impl World {
    /// Makes sure that the network allows a path between all machines. If they need a server and have none, one is added.
    pub(super) async fn provide_paths(&mut self) -> Result<(), String> {
        let all = Vec::from_iter(self.machines.keys().cloned());
        let has_paths = |this: &Self| {
            let has_path = |one, other| {
                all.iter()
                    .any(|it| this.is_direct(one, it) && this.is_direct(it, other))
            };
            all.iter().all(|one| {
                all.iter()
                    .all(|other| one == other || this.is_direct(one, other) || has_path(one, other))
            })
        };
        let relays = BTreeSet::from_iter(all.iter().cloned());
        // The end of a broken link also needs the relays that the settings allow.
        let is_cut = |one: &String| {
            let is_end = all
                .iter()
                .any(|it| self.net.is_broken(self.host(one), self.host(it)));
            is_end
                && all
                    .iter()
                    .any(|it| it != one && !self.has_path(one, it, &relays))
        };
        if !has_paths(self) || all.iter().any(is_cut) {
            self.note("the broken link is mended");
            self.net.mend_link();
        }
        if has_paths(self) {
            return Ok(());
        }
        if let Some(place) = all.iter().find(|it| {
            self.net
                .toggle_obstacle(self.host(it), Translation::None)
                .is_some()
        }) {
            self.note(format_args!("the obstacle of {place} ends"));
            return Ok(());
        }
        self.wait(SETTLE).await?;
        let (place, issuers) = (self.new_server(), self.token_issuers().await);
        let member = issuers.first().unwrap_or(&all[0]);
        self.note(format_args!("{place} is a new server, and joins {member}"));
        self.install_with_token(&place, member, false).await
    }

    /// Connects the group of a machine with another one. A host gets the token of one that it reaches, or its address if that has never joined.
    async fn connect(&mut self, place: &str) -> Result<(), String> {
        let group = self.group(place, |one, other| self.is_member(one, other));
        let pairs = self.machines.keys().flat_map(|one| {
            self.machines
                .keys()
                .map(move |other| (one.clone(), other.clone()))
        });
        let across = pairs.filter(|(one, other)| group.contains(one) != group.contains(other));
        let ways = across.filter_map(|(one, other)| {
            Some((
                self.net.way(self.host(&one), self.host(&other))?,
                one,
                other,
            ))
        });
        let found = ways.max_by_key(|(.., other)| self.net.is_reachable(self.host(other)));
        let (way, one, other) = found.ok_or("the network has no path")?;
        let (outer, is_forwarded) = (
            self.net.outer_address(self.host(&other)),
            self.net.is_forwarded(self.host(&other)),
        );
        let machine = self.machines.get_mut(&other).expect("a known place");
        if is_forwarded && machine.agent.db.advertised_addr().ip() != outer {
            machine.settings.advertise = Some(Wanted::Ip(outer));
            self.note(format_args!("{other} advertises {outer}"));
            self.restart_agent(&other, None).await?;
            self.wait(Duration::from_secs(2)).await?;
        }
        let has_address = self.machines[&other].agent.db.advertised_addr().ip() == way;
        if self.join_again(&one, &other).await? && has_address {
            return Ok(());
        }
        if self.machines[&one].file.ring.lock().lines()
            != self.machines[&other].file.ring.lock().lines()
        {
            self.join_either(&other, &one).await?;
        }
        self.call_peer(&one, way).await
    }

    pub(super) async fn mend(&mut self, place: &str, finding: Finding) -> Result<(), String> {
        let issuers = self.token_issuers().await;
        let at = |ip| self.machine_at(ip, place, &issuers);
        match finding {
            Finding::Outdated(needs, has) => {
                let (needs, has) = (at(needs)?, at(has)?);
                let token = self.token(&has).ring;
                // The refusal of an ended token advises the other way.
                let is_ended =
                    self.machines[&needs].file.ring.lock().fit(&token) == TokenFit::Ended;
                let (needs, has) = if is_ended { (has, needs) } else { (needs, has) };
                if !self.join_again(&needs, &has).await? {
                    return Err(format!("Y1: {needs} refuses the token of {has}"));
                }
            }
            // This remedy leaves it to the operator which host needs the token.
            Finding::Refused(other) => self.join_either(place, &at(other)?).await?,
            Finding::Apart => self.connect(place).await?,
            // All machines are in one group, so no other one has the tables.
            Finding::Alone => {
                self.note(format_args!("{place} runs up --encrypted"));
                let chosen = self.machines[place]
                    .agent
                    .definitions
                    .encrypt_new_networks(true)
                    .await;
                chosen.map_err(|it| it.to_string())?;
            }
            Finding::NoPath => {
                let refusing = self
                    .machines
                    .iter_mut()
                    .find(|(_, it)| it.settings.relay == Some(false));
                let (other, machine) =
                    refusing.ok_or(format!("Y9: {place} has no path, although all hosts relay"))?;
                machine.settings.relay = Some(true);
                let other = other.clone();
                self.note(format_args!("{other} turns relays on"));
                self.restart_agent(&other, None).await?;
            }
            Finding::Down(id) => {
                let running = self.running().find(|(_, it)| *it.db.id() == id);
                if let Some((other, _)) = running {
                    return Err(format!(
                        "Y1: {place} only says that {other} is down, which runs"
                    ));
                }
                self.remove(place, &id).await?;
                return self.wait(Duration::from_secs(1)).await;
            }
            Finding::Unfinished => self.rotate_with(place, false).await?,
        }
        self.wait(SETTLE).await
    }

    /// Returns the machine that an address in a finding of `place` stands for. Of several behind one router, it is one with other keys.
    fn machine_at(
        &self,
        ip: IpAddr,
        place: &str,
        issuers: &BTreeSet<String>,
    ) -> Result<String, String> {
        let (own, own_host) = (&self.machines[place], self.host(place));
        if ip == own.agent.db.advertised_addr().ip() {
            return Ok(place.to_owned());
        }
        // The finding also has the name of a known host, whose address may be outdated.
        let map = own.agent.definitions.membership.map();
        let named = map
            .others()
            .find(|it| it.address().is_some_and(|it| it.ip() == ip));
        let is_there = |place: &str| {
            let (host, db) = (self.host(place), &self.machines[place].agent.db);
            let gossip = db.advertised_addr();
            let is_meant = is_public(ip) || is_inner(ip) || self.net.share_a_home(own_host, host);
            named.and_then(|it| it.id()) == Some(db.id())
                || is_meant
                    && [
                        gossip.ip(),
                        self.net.address(host),
                        self.net.outer_address(host),
                    ]
                    .contains(&ip)
        };
        let keys = own.file.ring.lock().lines();
        let there = self.machines.iter().filter(|(it, _)| is_there(it));
        let found = there.max_by_key(|(place, it)| {
            (
                it.file.ring.lock().lines() != keys,
                issuers.contains(*place),
            )
        });
        found
            .map(|(place, _)| place.clone())
            .ok_or(format!("Y1: no machine has {ip}"))
    }

    async fn join_either(&mut self, one: &str, other: &str) -> Result<(), String> {
        match self.join_again(one, other).await? || self.join_again(other, one).await? {
            true => Ok(()),
            false => Err(format!(
                "Y1: neither {one} nor {other} takes the token of the other"
            )),
        }
    }
}
