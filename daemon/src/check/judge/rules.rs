//! Judges whether the labels of the source and the target allow a connection in an isolated network.

use base::quote::shell_word;
use libnetwork::fault::{foreign, shown};
use overlay_sync::model::isolation::{Access, Isolation, Port, no_label_reason, port_text};

use super::{Judged, Observed, Path, ok, skipped};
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
            let remedy = format!("on {} run: networkdb status", shown(self.host(unknown)));
            return self.fail(step, unknown, text, &remedy);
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
                let other = identity_for(&server, &client, path.port).map(|it| {
                    let label = shell_word(&format!("networkdb.identity={it}"));
                    format!(
                        "; to leave {who} running, deploy the client instead with the label {label}, or in Compose with that project and service name"
                    )
                });
                let other = other.unwrap_or_default();
                let remedy = format!(
                    "if it should, give {who} the label {label}, and deploy it again{other}"
                );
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
            false => self.fail(step, to, text, &remedy),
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

/// Returns an identity that a label can give to a client, and that the server admits.
fn identity_for(server: &Access, client: &Access, port: Option<Port>) -> Option<String> {
    let (_, own) = client.identity.split_once('/')?;
    let groups = server.grants().into_iter().map(|(group, _)| group);
    let mut identities = groups.map(|it| it.replace('*', own));
    identities.find(|it| {
        let access = Access::new(it, None);
        !access.project().is_empty() && server.admits(&access, port)
    })
}

#[cfg(test)]
mod tests {
    use overlay_sync::model::record::Protocol;

    use super::*;

    #[test]
    fn offered_identity_is_admitted_at_the_port() {
        let offered = |allow| {
            let server = Access::new("data/db", Some(allow));
            let client = Access::new("shop/app", None);
            identity_for(&server, &client, Some((Protocol::Tcp, 5_432)))
        };
        assert_eq!(offered("a/b:80,shop/web:5432").unwrap(), "shop/web");
        assert_eq!(offered("wiki/*").unwrap(), "wiki/app");
        assert_eq!(offered("/backup,shop/web:80"), None);
    }
}
