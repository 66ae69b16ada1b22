//! Events in the life of the machines.

use std::sync::atomic::Ordering;
use std::time::Duration;

use libnetwork::hosts::sites::is_public;
use overlay_sync::relay::is_inner;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use tokio::time::sleep;

use super::commands::Change;
use super::machine::{File, Image, Machine};
use super::{DAY, World};
use crate::agent::now;

impl World {
    /// Lets one thing happen, and some time pass.
    pub(super) async fn event(&mut self) -> Result<(), String> {
        let place = self.pick(|_| true).expect("the last machines do not die");
        let (has_room, has_spare) = (
            self.machines.len() < self.size + 2,
            self.machines.len() >= self.size,
        );
        let kind = self.rng.random_range(0..32);
        if (2..=21).contains(&kind) {
            self.disturbed = Some(now());
        }
        if [14, 19, 20].contains(&kind) {
            self.rerouted = Some(now());
        }
        match kind {
            0 | 1 if has_room => self.join(None).await?,
            2 if has_spare => self.kill(&place).await,
            3 if has_room => {
                let vacant = self.vacant.pop();
                self.join(vacant).await?;
            }
            4 if has_room => self.copy(&place).await?,
            5 => self.use_snapshot(&place).await?,
            6 => self.lose_file(&place).await?,
            7 => self.fill_disk(&place),
            8 => self.cut_power().await?,
            9 | 10 => self.partition(),
            11 => {
                self.note(format_args!("{place} stops"));
                self.power_off(&place).await;
            }
            12 | 13 => {
                self.note(format_args!("{place} boots"));
                self.boot(&place, None).await?;
            }
            14 => self.move_machine(&place),
            15 | 16 => self.restart_router(),
            17 => self.disturb_names(&place),
            18 if !self.has_mistaken => self.remove_by_mistake(&place).await?,
            19 if !self.homes.is_empty() => self.hide_server(&place),
            20 if !self.homes.is_empty() => self.break_link(&place),
            21 if self.net.is_reachable(self.host(&place)) => self.rebuild(&place).await?,
            _ => self.command().await?,
        }
        let pauses = [0, 0, 1, 1, 2, 6, 6, 6, 12, DAY.as_secs() + 10];
        let pause = *pauses.choose(&mut self.rng).expect("ten of them");
        self.wait(Duration::from_secs(pause)).await
    }

    /// Adds a machine with the token of a running one, at a new address or at that of a dead one.
    async fn join(&mut self, vacant: Option<String>) -> Result<(), String> {
        let member = match self.pick(|it| it.is_on) {
            Some(member) if self.token_issuers().await.contains(&member) => member,
            Some(_) | None => {
                self.vacant.extend(vacant);
                return Ok(());
            }
        };
        let place = match vacant {
            Some(place) => place,
            None => self.new_place(),
        };
        let is_ephemeral = self.rng.random_bool(0.3);
        self.note(format_args!(
            "{place} joins {member}; ephemeral: {is_ephemeral}"
        ));
        self.install_with_token(&place, &member, is_ephemeral)
            .await?;
        self.note_replacement(&place).await?;
        // Its operator may not wait for it.
        match self.rng.random_bool(0.5) {
            true => self.create_network(&place).await,
            false => Ok(()),
        }
    }

    /// Replaces a reachable machine by a new one, at the same address or at another one.
    async fn rebuild(&mut self, place: &str) -> Result<(), String> {
        if self.token_issuers().await.iter().all(|it| it == place) {
            return Ok(());
        }
        self.kill(place).await;
        self.vacant.pop();
        let pause = *[1, 15].choose(&mut self.rng).expect("two of them");
        self.wait(Duration::from_secs(pause)).await?;
        if self.rng.random_bool(0.4) {
            self.move_machine(place);
        }
        let issuers = self.token_issuers().await;
        let member = issuers
            .first()
            .or(self.machines.keys().next())
            .expect("another machine runs")
            .clone();
        self.note(format_args!("{place} is rebuilt, and joins {member}"));
        self.install_with_token(place, &member, false).await?;
        self.note_replacement(place).await
    }

    pub(super) async fn kill(&mut self, place: &str) {
        self.note(format_args!("{place} dies"));
        self.power_off(place).await;
        let machine = &self.machines[place];
        let id = machine.agent.db.id().clone();
        if !self.has_twin(place) && !machine.settings.is_ephemeral && !machine.is_copy {
            self.changes.push(Change::Died(
                id,
                place.to_owned(),
                machine.agent.db.advertised_addr(),
            ));
        }
        self.forget_changes_of(place).await;
        self.machines.remove(place);
        self.vacant.push(place.to_owned());
    }

    /// Returns true if another machine has the same identity.
    pub(super) fn has_twin(&self, place: &str) -> bool {
        let id = self.machines.get(place).map(|it| it.agent.db.id());
        let mut others = self.machines.iter().filter(|it| it.0 != place);
        others.any(|(_, it)| Some(it.agent.db.id()) == id)
    }

    fn image(&self, place: &str) -> Image {
        let machine = &self.machines[place];
        Image {
            disk: machine
                .frozen
                .clone()
                .unwrap_or_else(|| self.cluster.disk(place)),
            ring: machine.file.ring.lock().clone(),
            id: machine.agent.db.id().clone(),
            address: machine.file.address.lock().clone(),
            settings: machine.settings.clone(),
        }
    }

    /// Boots a new machine from the present state of another one, or from its snapshot.
    async fn copy(&mut self, original: &str) -> Result<(), String> {
        let snapshot = self.machines[original].snapshot.clone();
        let image = snapshot.unwrap_or_else(|| self.image(original));
        let place = self.new_place();
        self.note(format_args!(
            "{place} boots an image of {original}, which has {}",
            image.id
        ));
        self.revived.push(image.id.name().clone());
        self.excused.push(image.id.name().clone());
        let (host, file) = (self.host(original), File::new(image.ring, image.address));
        let machine = self.machines.get_mut(original).expect("a known place");
        // It has not taken its new address yet, so the copy has had its own for longer.
        let own = machine.agent.db.advertised_addr().ip();
        machine.is_copy |= is_public(own)
            && !is_inner(own)
            && own != self.net.outer_address(host)
            && self.net.is_reachable(host);
        // Of two hosts with an inner address that start together, either may be the later one.
        let uptime = machine.agent.db.status().await.map(|it| it.uptime);
        machine.is_copy |= is_inner(own) && uptime.is_ok_and(|it| it < Duration::from_secs(5));
        self.add_machine(&place, Some(image.disk), file, image.settings)
            .await?;
        if self.homes.is_empty() || self.has_twins {
            return Ok(());
        }
        self.copied = Some((image.id.clone(), now()));
        self.wait(Duration::from_secs(8)).await?;
        let twins = self
            .machines
            .iter()
            .filter(|(_, it)| *it.agent.db.id() == image.id);
        if twins.count() > 1 {
            self.kill(&place).await;
        }
        Ok(())
    }

    /// Cuts a machine off until another host sees it as down, and runs `node rm` for it there.
    async fn remove_by_mistake(&mut self, place: &str) -> Result<(), String> {
        self.cut_off(place);
        self.wait(Duration::from_secs(12)).await?;
        let id = self.machines[place].agent.db.id().clone();
        if let Some(other) =
            self.pick(|it| it.is_on && it.frozen.is_none() && *it.agent.db.id() != id)
        {
            self.has_mistaken = true;
            self.mistaken.push(id.tag());
            self.excused.push(id.name().clone());
            self.remove(&other, &id).await?;
        }
        Ok(())
    }

    /// Takes a snapshot of a machine, or resets it to the one that it has.
    async fn use_snapshot(&mut self, place: &str) -> Result<(), String> {
        let image = self.image(place);
        let machine = self.machines.get_mut(place).expect("a known place");
        let Some(old) = machine.snapshot.take().filter(|it| it.id == image.id) else {
            machine.snapshot = Some(image);
            self.note(format_args!("{place} takes a snapshot"));
            return Ok(());
        };
        *machine.file.ring.lock() = old.ring;
        *machine.file.address.lock() = old.address;
        self.note(format_args!("{place} returns to its snapshot"));
        self.make_room(place);
        self.forget_changes_of(place).await;
        self.boot(place, Some(old.disk)).await
    }

    /// Starts a machine without its key or its database. The agent refuses to start without its settings or its gossip key, and
    /// loses nothing with the other files.
    async fn lose_file(&mut self, place: &str) -> Result<(), String> {
        let id = self.machines[place].agent.db.id().clone();
        let is_twin = |it: &&Machine| *it.agent.db.id() == id;
        if self.machines.values().filter(is_twin).count() > 1 {
            return Ok(());
        }
        self.power_off(place).await;
        let (disk, is_key) = (self.image(place).disk, self.rng.random_bool(0.5));
        self.note(format_args!(
            "{place} loses {}",
            if is_key { "its key" } else { "its database" }
        ));
        self.make_room(place);
        self.forget_changes_of(place).await;
        if is_key {
            let disk = disk.with_new_key(self.rng.random(), None);
            return self.boot(place, Some(disk)).await;
        }
        self.boot(place, Some(disk.without_database())).await?;
        let machine = self.machines.get_mut(place).expect("it has just started");
        // It no longer knows since when it has had its address.
        machine.is_copy = true;
        Ok(())
    }

    fn fill_disk(&mut self, place: &str) {
        self.note(format_args!("the disk of {place} is full"));
        let disk = self.image(place).disk;
        let machine = self.machines.get_mut(place).expect("a known place");
        if machine.is_on {
            machine.frozen = Some(disk);
            machine.file.is_full.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn make_room(&mut self, place: &str) {
        let machine = self.machines.get_mut(place).expect("a known place");
        machine.frozen = None;
        machine.file.is_full.store(false, Ordering::Relaxed);
    }

    /// Stops all machines for up to a week, and boots some of them.
    async fn cut_power(&mut self) -> Result<(), String> {
        let time = Duration::from_secs(self.rng.random_range(1..7 * 86_400));
        self.note(format_args!("the power fails for {time:?}"));
        let places: Vec<String> = self.machines.keys().cloned().collect();
        for place in &places {
            self.power_off(place).await;
        }
        // Streams of the stopped nodes would keep trying.
        self.heal();
        sleep(time).await;
        self.dark += time;
        for place in &places {
            if self.rng.random_bool(0.7) {
                self.boot(place, None).await?;
            }
        }
        Ok(())
    }
}
