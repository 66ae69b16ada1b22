//! Compares the members and the faults of each host with the paths that the network allows.

use libnetwork::membership::life::lives;

use super::World;

impl World {
    /// Checks Y7 and Y9.
    pub(super) async fn check_paths(&self) -> Result<(), String> {
        for (place, agent) in self.running() {
            let members = agent.db.cluster_peers();
            let lives = lives(&agent.db).await.map_err(|it| it.to_string())?;
            for (other, theirs) in self.running().filter(|(it, _)| *it != place) {
                let (id, is_named) = (theirs.db.id(), agent.lacks_path_to(theirs));
                let has_tunnel = self.net.has_tunnel(self.host(place), self.host(other));
                let is_member = id != agent.db.id() && members.iter().any(|it| it.id == *id);
                let is_known = lives.of(id).is_some_and(|it| !it.has_ended());
                if self.has_path(place, other) && !(is_member && has_tunnel) {
                    let state = format!(
                        "member: {is_member}, tunnel: {has_tunnel}, life: {:?}",
                        lives.of(id)
                    );
                    return Err(format!(
                        "Y7: {place} has a path to {other}, but does not use it; {state}"
                    ));
                }
                if is_known && is_named == has_tunnel {
                    return Err(format!(
                        "Y9: {place} has a tunnel to {other}: {has_tunnel}, and reports a missing path: {is_named}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns true if the routers and the settings certainly allow a direct or a relayed path.
    fn has_path(&self, one: &str, other: &str) -> bool {
        let is_direct = |one, other| self.net.has_direct_path(self.host(one), self.host(other));
        let relays = |place: &str| self.machines[place].settings.relay != Some(false);
        let mut between = self.running().map(|(it, _)| it.as_str());
        is_direct(one, other)
            || relays(one)
                && relays(other)
                && between.any(|it| relays(it) && is_direct(one, it) && is_direct(it, other))
    }
}
