//! Builds the remedies that contain a command of Docker or Podman.

use base::quote::shell_word;
use libnetwork::engine::Rights;

use crate::api::cluster::ClusterContainer;

/// Returns `advice`, followed by the engine's command with `arguments` if Docker or Podman runs the container.
pub(in crate::check) fn by_engine(
    container: &ClusterContainer,
    host: &str,
    advice: &str,
    arguments: &str,
) -> String {
    match container.engine.as_deref() {
        Some(engine @ ("docker" | "podman")) => {
            format!("{advice}; on {host} run: {engine} {arguments}")
        }
        other => match other.and_then(Rights::user_of) {
            Some(user) => {
                let user = shell_word(user);
                format!("{advice}; on {host} run: sudo -iu {user} podman {arguments}")
            }
            None => advice.to_owned(),
        },
    }
}
