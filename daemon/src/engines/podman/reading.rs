//! Keeps the last answers of Podman, and compares new ones with them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use base::tasks::{self, now};
use libnetwork::Name;
use libnetwork::engine::{EngineError, Exit};
use libnetwork::fault::{Fault, Subject, codes};
use libnetwork::model::services::access::Claimed;
use libnetwork::model::services::image::ImageLabels;
use overlay_sync::program;
use tokio::time::Instant;

use super::changes::last_exit;
use super::describe::{self, Image, Inspected, Listed};
use super::markers::{self, Markers};
use super::network::{DRIVER, Network};
use super::service::{Api, SETTINGS, list};
use crate::engines::parse_time;
use crate::engines::shared::EXITS_MAX;

/// The exit codes of a program that SIGINT or SIGTERM has ended. `podman run` passes these signals on without an event.
const INTERRUPTED: [i64; 2] = [130, 143];

/// The label with the systemd unit of a container.
const UNIT: &str = "PODMAN_SYSTEMD_UNIT";

/// The id of systemd's message that a unit begins to stop.
const STOPPING: &str = "de5b426a63be47a7b6ac3eaac82e2f6f";

/// Limit on the removed containers of one reading whose events are read.
const REMOVED_MAX: usize = 16;

/// The last answers of Podman.
#[derive(Debug, Default)]
pub(super) struct Reading {
    pub(super) networks: Vec<Network>,
    pub(super) listed: Vec<Listed>,
    pub(super) inspected: BTreeMap<String, Inspected>,
    /// The images of the containers that have service labels, by image id.
    images: BTreeMap<String, Image>,
    /// Time at which each network was first listed, by id.
    seen: BTreeMap<String, Instant>,
    /// Networks that a user has removed, by id.
    pub(super) removed: BTreeMap<String, Removed>,
    /// The stopped containers that this agent has seen running, by id.
    pub(super) ended: BTreeMap<String, Ended>,
    /// The stopped containers that the plugin has refused since their last run, by id.
    pub(super) refused: BTreeSet<String>,
    /// The last runs of the containers that were removed since the reconciler last asked.
    pub(super) exits: Vec<Exit>,
    /// Name of a rootless container in our networks that has published ports.
    pub(super) published: Option<String>,
    /// Time of the last full reading.
    pub(super) refreshed: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct Removed {
    pub(super) name: String,
    pub(super) first_seen: Instant,
    pub(super) time: Instant,
}

/// The end of a container's run.
#[derive(Debug)]
pub(super) struct Ended {
    /// Time at which the container was first listed as stopped.
    pub(super) time: Instant,
    /// The container as it was last listed while it ran.
    run: Listed,
    /// True once Podman has tried to restart the container.
    pub(super) is_retried: bool,
}

impl Reading {
    /// Stores the listed networks, and records the removed ones. Returns true if the set of networks has changed.
    pub(super) fn set_networks(&mut self, networks: Vec<Network>, now: Instant) -> bool {
        let earlier = std::mem::replace(&mut self.networks, networks);
        let is_listed =
            |all: &[Network], network: &Network| all.iter().any(|it| it.id == network.id);
        // If root's network directory is missing, the networks were lost, not removed by a user.
        let has_files = Path::new(SETTINGS).join("networks").exists();
        let gone = earlier
            .iter()
            .filter(|it| has_files && !is_listed(&self.networks, it));
        for Network { id, name, .. } in gone {
            let removed = Removed {
                name: name.clone(),
                first_seen: self.seen[id],
                time: now,
            };
            self.removed.insert(id.clone(), removed);
        }
        let first_seen = |it: &Network| (it.id.clone(), *self.seen.get(&it.id).unwrap_or(&now));
        self.seen = self.networks.iter().map(first_seen).collect();
        earlier.len() != self.networks.len()
            || !self.networks.iter().all(|it| is_listed(&earlier, it))
    }

    /// Lists the containers, and inspects those that are in our networks or share a network with such a container.
    /// Returns true if the list has changed, and a fault for each container that cannot be inspected.
    pub(super) async fn read_containers(
        &mut self,
        api: &Api,
        setting: ImageLabels,
    ) -> Result<(bool, Vec<Fault>), EngineError> {
        let mut listed: Vec<Listed> = list(api, "/containers/json?all=true").await?;
        if matches!(api, Api::User(_)) {
            self.published = describe::bound(&mut listed, |it| self.is_ours(it));
        }
        self.images
            .retain(|id, _| listed.iter().any(|it| it.image_id == *id));
        for container in &mut listed {
            self.separate_labels(api, container, setting).await?;
            container.restarted_after = self.restarted_after(api, container).await;
        }
        let earlier = std::mem::replace(&mut self.listed, listed);
        self.note_ends(&earlier);
        self.note_removals(api, &earlier).await;
        let key = |it: &Listed| {
            (
                it.id.clone(),
                it.pid,
                BTreeSet::from_iter(it.networks.clone()),
            )
        };
        let kept: BTreeSet<_> = earlier.iter().map(key).collect();
        let kept: BTreeSet<_> = self
            .listed
            .iter()
            .filter(|it| kept.contains(&key(it)))
            .map(|it| &it.id)
            .collect();
        // The list does not show that a user has stopped a container that was down already.
        let is_pending = |id: &String| {
            self.refused.contains(id) || self.ended.get(id).is_some_and(|it| it.is_retried)
        };
        self.inspected.retain(|id, it| {
            kept.contains(id) && !(it.has_policy() && (is_pending(id) || it.has_error()))
        });
        let shared: BTreeSet<_> = self
            .listed
            .iter()
            .filter(|it| self.is_ours(it))
            .flat_map(|it| &it.networks)
            .collect();
        let mut unknown = BTreeMap::new();
        for listed @ Listed { id, networks, .. } in &self.listed {
            let matters = networks.iter().any(|it| shared.contains(it))
                || !shared.is_empty() && (listed.may_share() || listed.is_member());
            if matters && !self.inspected.contains_key(id) {
                match api
                    .get::<Inspected>(&format!("/containers/{id}/json"))
                    .await
                {
                    Ok(Some(mut found)) => {
                        found.read_mounts(api).await;
                        self.inspected.insert(id.clone(), found);
                    }
                    Ok(None) => {}
                    // The container is being removed.
                    Err(EngineError::Refused(error)) if error.ends_with("no such container") => {}
                    // Podman can refuse an inspection, for example after a refused `network connect`. The container is
                    // then left out of the list, so the reconciler leaves the container's endpoints as they are.
                    Err(EngineError::Refused(error)) => {
                        unknown.insert(id.clone(), not_inspected(id, &error));
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        self.listed.retain(|it| !unknown.contains_key(&it.id));
        // Sort the networks, because Podman lists the networks of a container in varying order.
        self.listed.iter_mut().for_each(|it| it.networks.sort());
        Ok((earlier != self.listed, unknown.into_values().collect()))
    }

    /// Finds the containers that the plugin has refused. `markers` are those of root, from before the containers were
    /// listed.
    pub(super) async fn read_markers(
        &mut self,
        api: &Api,
        mut markers: Markers,
    ) -> Result<(), EngineError> {
        let is_gone = |id: &&String| self.listed.iter().all(|it| it.id != **id);
        for id in markers.keys().filter(is_gone) {
            markers::remove_of_root(id);
        }
        if let Api::User(account) = api {
            let stopped = self.listed.iter().filter(|it| !it.is_running());
            let ours = stopped.filter(|it| self.is_ours(it));
            let ids = Vec::from_iter(ours.filter_map(|it| Name::try_from(it.id.clone()).ok()));
            let marked = account.marked(ids).await;
            markers = marked.map_err(|error| EngineError::NoAnswer(error.to_string()))?;
        }
        self.refused = describe::refused(&self.listed, &self.inspected, &markers, &self.refused);
        Ok(())
    }

    /// Returns the exit code that has led to the last restart of a container. Asks Podman once for each restart.
    async fn restarted_after(&self, api: &Api, container: &Listed) -> Option<i64> {
        if container.restarts == 0 || !self.is_ours(container) && !container.is_member() {
            return None;
        }
        let before = self.listed.iter().find(|it| it.id == container.id)?;
        match before.restarts == container.restarts {
            true => before.restarted_after,
            false => Some(last_exit(api, &container.id, before.started_at).await?.0),
        }
    }

    /// Records how the containers have ended that were removed since the `earlier` list. A member counts as its pod.
    async fn note_removals(&mut self, api: &Api, earlier: &[Listed]) {
        let present = BTreeSet::from_iter(self.listed.iter().map(|it| &it.id));
        let removed = earlier.iter().filter(|it| !present.contains(&it.id));
        let owned = removed.filter_map(|it| Some((it, it.owner(earlier)?)));
        let ours = owned.filter(|(_, owner)| self.is_ours(owner));
        for (container, owner) in Vec::from_iter(ours.take(REMOVED_MAX)) {
            let created = parse_time(&container.created).unwrap_or_default();
            let since = container.started_at.max(created.as_secs().cast_signed());
            let end = last_exit(api, &container.id, since).await;
            let was_stopped = container.is_stopping()
                || self
                    .inspected
                    .get(&container.id)
                    .is_some_and(Inspected::is_stopped_by_user);
            let mut end = end.filter(|(code, is_stopped)| {
                !(*is_stopped || was_stopped || INTERRUPTED.contains(code))
            });
            // Podman can lose the event of a stop if the container removes itself, as those of Quadlet do.
            let user = match api {
                Api::Root => None,
                Api::User(account) => Some(account.uid),
            };
            if let Some(unit) = container.labels.get(UNIT).cloned()
                && end.is_some()
                && tasks::blocking(move || was_unit_stopped(user, &unit, since)).await
            {
                end = None;
            }
            self.exits.push(Exit {
                container: owner.id.clone(),
                code: end.map(|(code, _)| code),
            });
        }
        self.exits.truncate(EXITS_MAX);
    }

    /// Records the containers that have stopped since the `earlier` list, and forgets those that run again.
    fn note_ends(&mut self, earlier: &[Listed]) {
        let stopped = self.listed.iter().filter(|it| !it.is_running());
        let stopped = BTreeMap::from_iter(stopped.map(|it| (&it.id, it)));
        let ended = |it: &&Listed| it.is_running() && stopped.contains_key(&it.id);
        for run in earlier.iter().filter(ended) {
            let end = Ended {
                time: now(),
                run: run.clone(),
                is_retried: false,
            };
            self.ended.insert(run.id.clone(), end);
        }
        self.ended.retain(|id, end| {
            let listed = stopped.get(id);
            end.is_retried = listed.is_some_and(|it| it.is_retried(&end.run, end.is_retried));
            listed.is_some()
        });
    }

    /// Removes the labels of a container that have no effect, and records which labels the container inherits from its
    /// image.
    async fn separate_labels(
        &mut self,
        api: &Api,
        container: &mut Listed,
        setting: ImageLabels,
    ) -> Result<(), EngineError> {
        let setting = setting.for_container(parse_time(&container.created));
        let id = &container.image_id;
        // A container with `--rootfs` has no image.
        if Name::try_from(id.clone()).is_err() || !setting.needs_image(&container.labels) {
            container.claimed = Claimed::take(&mut container.labels, Ok(&BTreeMap::new()));
            return Ok(());
        }
        let mut error = "Podman does not have it".to_owned();
        if !self.images.contains_key(id) {
            match api.get(&format!("/images/{id}/json")).await {
                Ok(found) => self.images.extend(found.map(|it| (id.clone(), it))),
                Err(EngineError::Refused(refusal)) => error = refusal,
                Err(error) => return Err(error),
            }
        }
        let of_image = self
            .images
            .get(id)
            .map(|it| &it.labels)
            .ok_or(error.as_str());
        container.claimed = Claimed::take(&mut container.labels, of_image);
        container.inherited = setting.apply(&mut container.labels, &container.image, of_image);
        Ok(())
    }

    pub(super) fn is_ours(&self, container: &Listed) -> bool {
        self.networks
            .iter()
            .any(|it| it.driver == DRIVER && container.networks.contains(&it.name))
    }
}

fn not_inspected(id: &str, error: &str) -> Fault {
    let id = format!("{id:.12}");
    codes::podman_cannot_inspect(&id, format!("{error:.200}")).of(Subject::Container(id))
}

/// Returns true if the journal shows that systemd has begun to stop a unit of the system or of a user since a Unix
/// time. systemd logs that for a stop or restart by a command, and not for a restart after a crash.
///
/// The agent cannot use `systemctl` for this, because the systemd of a user answers only that user.
fn was_unit_stopped(user: Option<u32>, unit: &str, since: i64) -> bool {
    let sender = match user {
        None => ["_PID=1".to_owned(), format!("UNIT={unit}")],
        Some(uid) => [format!("_UID={uid}"), format!("USER_UNIT={unit}")],
    };
    let output = program::find("journalctl").and_then(|journalctl| {
        let mut command = program::command(&journalctl);
        command.args(["--lines=1", "--output=cat", "--output-fields=MESSAGE_ID"]);
        command.args([
            format!("--since=@{since}"),
            format!("MESSAGE_ID={STOPPING}"),
        ]);
        program::output(command.args(sender), "").ok()
    });
    output.is_some_and(|it| it.stdout.starts_with(STOPPING.as_bytes()))
}
