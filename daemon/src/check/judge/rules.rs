//! Judges whether the labels of the source and the target allow a connection in an isolated network.

use base::quote::shell_word;
use libnetwork::fault::foreign;
use libnetwork::model::services::access::USER_PROJECT;
use overlay_sync::model::isolation::{Access, Isolation, Port, no_label_reason, port_text};

use super::remedy::run;
use super::{Judged, Observed, Path, STATUS, ok, skipped};
use crate::api::check::Step;
use crate::rpc::probe::Connected;

impl<'a> Observed<'a> {
    pub(super) fn rules(&self, path: &Path<'a>) -> Judged {
        let step = Step::Rules;
        let from = self.flow.from;
        let to = path.to;
        if from == to {
            return ok(step, "a container always reaches itself");
        }
        let (Some(client), Some(server)) = (from.access(), to.access()) else {
            let unknown = if from.identity.is_none() { from } else { to };
            let text = format!(
                "the labels of {} are not known to its host, so the network refuses it",
                unknown.name
            );
            let remedy = run(STATUS).on(self.host(unknown));
            return self.fail(step, unknown, text, remedy);
        };
        let at = path.port.map(|it| format!(" at port {}", port_text(it)));
        let who = foreign(&server.identity);
        let whom = foreign(&client.identity);
        let whom = format!("{whom}{}", at.unwrap_or_default());
        if server.admits(&client, path.port) {
            return ok(step, &format!("{who} admits {whom}"));
        }
        let label = server.admitting([(client.identity.as_str(), path.port)].into_iter());
        let (need, remedy) = match label {
            Some(label) => {
                let label = shell_word(&format!("networkdb.allow={label}"));
                let mut remedy =
                    format!("if it should, give {who} the label {label}, and deploy it again");
                if let Some(other) = admitted_identity(&server, &client, path.port) {
                    let label = shell_word(&format!("networkdb.identity={}", other.identity));
                    remedy += &format!(
                        "; or, to keep {who} running, deploy the client with the label {label}"
                    );
                    if !["", other.project()].contains(&client.project()) {
                        let project = foreign(client.project());
                        remedy += &format!(
                            ", but it then loses the names and the access of its project {project}"
                        );
                    }
                }
                (format!("it will need the label {label}"), remedy)
            }
            None => {
                let reason = no_label_reason(&server.identity);
                (reason.clone(), reason)
            }
        };
        let text = format!("{who} does not admit {whom}");
        match self.isolation() == Isolation::Watch {
            true => ok(
                step,
                &format!("{text}, but the network is in watch mode; {need}"),
            ),
            false => self.fail(step, to, text, remedy),
        }
    }

    /// Judges a step that needs probe packets. If the isolation rules would refuse the probes, an answered TCP
    /// connection passes the tunnel step, and otherwise the step is skipped.
    pub(super) fn probed(&self, path: &Path<'a>, step: Step) -> Judged {
        let is_answered = matches!(
            path.connected,
            Some(Ok(Connected::Yes | Connected::Refused))
        );
        match (path.is_filtered, step == Step::Tunnel) {
            (false, true) => self.tunnel(path),
            (false, false) => self.large_packets(path),
            (true, true) if is_answered => ok(step, "TCP packets pass in both directions"),
            (true, _) => skipped(
                step,
                "the rules let no probe pass; `networkdb status` tests the tunnels",
            ),
        }
    }

    pub(super) fn isolation(&self) -> Isolation {
        self.cluster.isolation(&self.flow.from.network)
    }
}

/// Returns an identity with which a server would admit a client, preferably one of the client's own project.
fn admitted_identity(server: &Access, client: &Access, port: Option<Port>) -> Option<Access> {
    let name = client.identity.rsplit('/').next()?;
    let groups = server.grants().into_iter().map(|(group, _)| group);
    let all = groups.map(|it| Access::new(&it.replace('*', name), None));
    // A rootless container cannot choose its project, and no other container should pose as one of a user.
    let is_free = |it: &Access| !it.project().is_empty() && !it.project().starts_with(USER_PROJECT);
    let possible = all.filter(|it| {
        (is_free(it) && !client.project().starts_with(USER_PROJECT)) && server.admits(it, port)
    });
    possible.min_by_key(|it| it.project() != client.project())
}

#[cfg(test)]
mod tests {
    use overlay_sync::model::record::Protocol;

    use super::*;

    #[test]
    fn offered_identity_is_one_that_the_server_admits_at_the_port() {
        for (allow, client, expected) in [
            (Some("edge/proxy,shop/web"), "shop/app", Some("shop/web")),
            (Some("shop/web:80,wiki/web"), "shop/app", Some("wiki/web")),
            (None, "/backup", Some("shop/backup")),
            (Some("user.deploy/web"), "shop/app", None),
            (None, "user.deploy/web", None),
        ] {
            let ends = (Access::new("shop/db", allow), Access::new(client, None));
            let found = admitted_identity(&ends.0, &ends.1, Some((Protocol::Tcp, 5432)));
            let found = found.map(|it| it.identity);
            assert_eq!(found.as_deref(), expected, "{allow:?} {client}");
        }
    }
}
