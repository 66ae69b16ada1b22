//! Words what changes with a move, and what the user has to do about it.

use serde_json::json;

use super::Bridge;
use crate::engine::Settings;
use crate::fault::foreign;
use crate::model::networks::NetworkDefinition;

/// Label with the key that a network has in its Compose file.
const COMPOSE_KEY: &str = "com.docker.compose.network";

/// Label with the version of Compose that has created a network.
const COMPOSE_VERSION: &str = "com.docker.compose.version";

/// Words that YAML does not read as text.
const YAML_WORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

impl Bridge<'_> {
    /// Returns the warnings for a move to `target`. A warning can have several lines.
    pub(super) fn warnings(&self, target: &NetworkDefinition) -> Vec<String> {
        let mut found = Vec::from_iter(self.new_addresses());
        found.extend(self.host_access(target));
        found.extend(self.fixed_address_access(target));
        for container in &self.containers {
            let own = self.attachment(container);
            if let Some(interface) = own.and_then(|it| it.interface_name.as_deref()) {
                found.push(format!(
                    "container {} loses the interface name {}, even after a restart.",
                    foreign(&container.name),
                    foreign(interface)
                ));
            }
        }
        found.extend(self.compose_lines());
        found
    }

    /// Warns of the programs that need a restart.
    fn new_addresses(&self) -> Option<String> {
        let running = self.containers.iter().filter(|it| it.is_running);
        let mut running = running.filter_map(|it| self.attachment(it)).peekable();
        running.peek()?;
        Some(match running.any(|it| it.fixed.is_empty()) {
            true => "the containers get new addresses and interface names, and their open connections break.\n  \
                 After the move, restart each proxy that remembers addresses, such as nginx or HAProxy.\n  \
                 Also restart each server that is bound to its old address or to eth0."
                .to_owned(),
            false => "the containers keep their addresses, but their open connections can break.\n  \
                 Their interfaces can get new names. After the move, restart each server that is bound to eth0."
                .to_owned(),
        })
    }

    /// Warns of settings that name addresses of the bridge.
    fn host_access(&self, target: &NetworkDefinition) -> Option<String> {
        let own = &self.network.settings;
        let (old, new) = own.pool().zip(Settings::from(target).pool())?;
        let mut lines = Vec::new();
        if old != new {
            lines.push(format!(
                "the subnet changes from {old} to {new}. Update any allow list that names it."
            ));
        }
        if !own.internal {
            let subject = if lines.is_empty() {
                "containers"
            } else {
                "Containers"
            };
            lines.push(format!(
                "{subject} no longer reach this host at the gateway address. \
                 Those that need to can use --add-host host.docker.internal:host-gateway."
            ));
        }
        let is_needed = !lines.is_empty() && !self.containers.is_empty();
        is_needed.then(|| lines.join("\n  "))
    }

    /// Warns that programs of the host lose their way to the fixed addresses.
    fn fixed_address_access(&self, target: &NetworkDefinition) -> Option<String> {
        let fixed = self.fixed_addresses().into_iter();
        let fixed = fixed.map(|(container, ip)| format!("{ip} ({})", foreign(&container.name)));
        let fixed = fixed.reduce(|all, it| format!("{all}, {it}"))?;
        Some(format!(
            "programs on this host can no longer connect to {fixed}.\n  \
             If they need to, then after the move run: networkdb expose {}",
            target.name
        ))
    }

    /// Returns the lines without which Compose refuses the cluster's network.
    fn compose_lines(&self) -> Option<String> {
        let labels = &self.network.settings.labels;
        let key = yaml(labels.get(COMPOSE_KEY)?);
        let name = yaml(&self.network.name);
        // If the file gives the network a name, Compose 1 puts that name into the label instead of the key.
        let version = labels.get(COMPOSE_VERSION);
        let place = match key == name && version.is_some_and(|it| it.starts_with("1.")) {
            true => format!("Replace all settings of the network named {name} with these:"),
            false => format!(
                "Add these lines, or replace the network's settings with them:\nnetworks:\n  {key}:"
            ),
        };
        Some(format!(
            "after the move, `docker compose up` fails until you edit the Compose file.\n  \
             {place}\n    name: {name}\n    external: true"
        ))
    }
}

/// Returns a text as a YAML string, in quotes if it needs them.
fn yaml(text: &str) -> String {
    let is_plain = text.starts_with(|it: char| it.is_ascii_alphabetic())
        && text
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || "._-".contains(it))
        && !YAML_WORDS.contains(&text.to_ascii_lowercase().as_str());
    match is_plain {
        true => text.to_owned(),
        false => base::quote::one_line(&json!(text).to_string()),
    }
}
