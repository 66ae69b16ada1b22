//! Checks the overlay networks of Docker's own driver. The check needs Docker's socket and root, but no agent, and
//! changes nothing.
//!
//! | module | |
//! |---|---|
//! | `view` | reads what Docker knows on this node, and the tasks on a manager |
//! | `kernel` | reads the namespaces of a network |
//! | `judge` | compares them, without I/O |
//! | `nodes` | compares the views of all nodes |

mod judge;
mod kernel;
pub mod nodes;
mod view;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bollard::{API_DEFAULT_VERSION, Docker};
use futures_util::future::try_join_all;
use serde::Serialize;
use tokio::time::sleep;

use self::kernel::Kernel;
pub use self::view::{Overlay, list};
use self::view::{Tasks, View};

/// Socket of Docker's API, at the path that containers mount.
pub const SOCKET: &str = "/var/run/docker.sock";

/// Longest wait for Docker, in seconds. A manager without a quorum takes 20 s to answer.
const ANSWER_SECONDS: u64 = 45;

/// Number of consecutive checks that must all find a difference before it is reported, because Docker's gossip takes
/// some seconds.
const CHECKS: u32 = 20;
/// Pause between two checks.
const PAUSE: Duration = Duration::from_millis(500);

/// Result for one network on this node.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub network: String,
    pub id: String,
    pub ingress: bool,
    /// True if containers of this node use the network. Otherwise the node has no state for it.
    pub attached: bool,
    pub containers: Vec<String>,
    pub services: Vec<String>,
    pub differences: BTreeSet<Difference>,
    /// Parts that could not be checked, with the reasons.
    pub unchecked: BTreeSet<String>,
}

/// A difference between the expected and the actual state.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Difference {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    pub text: String,
    /// The shell command that repairs the difference on this node.
    pub repair: String,
}

/// Returns a client of this host's Docker.
pub fn connect() -> Result<Docker> {
    Docker::connect_with_unix(SOCKET, ANSWER_SECONDS, API_DEFAULT_VERSION).context(SOCKET)
}

/// Checks networks. Differences that concern the whole host appear in the report of the first network.
pub async fn check(docker: &Docker, networks: &[Overlay]) -> Result<Vec<Report>> {
    let numbered = networks.iter().enumerate();
    try_join_all(numbered.map(|(index, it)| check_network(docker, it, index == 0))).await
}

/// Checks a network repeatedly, and reports only lasting differences, because tasks start and stop at any time.
async fn check_network(docker: &Docker, network: &Overlay, is_first: bool) -> Result<Report> {
    let mut report = check_once(docker, network, is_first).await?;
    for _ in 1..CHECKS {
        if report.differences.is_empty() && report.unchecked.is_empty() {
            break;
        }
        sleep(PAUSE).await;
        let mut next = check_once(docker, network, is_first).await?;
        next.differences
            .retain(|it| report.differences.contains(it));
        next.unchecked.retain(|it| report.unchecked.contains(it));
        report = next;
    }
    Ok(report)
}

async fn check_once(docker: &Docker, network: &Overlay, is_first: bool) -> Result<Report> {
    let view = View::read(docker, network).await?;
    let mut unchecked = BTreeSet::new();
    let mut kernel = Kernel::read(docker, &view, &mut unchecked).await;
    if let Some(host) = kernel.host.as_mut().filter(|_| !is_first) {
        host.tunnels.clear();
    }
    let tasks = Tasks::read(docker, &network.id).await;
    let tasks = tasks.unwrap_or_else(|error| {
        unchecked.insert(format!("the tasks of the manager: {error:#}"));
        None
    });
    let containers = view.containers.iter().filter(|it| !it.is_balancer());
    let services = view.services.keys().filter(|name| !name.is_empty());
    Ok(Report {
        differences: judge::differences(&view, &kernel, tasks.as_ref()),
        attached: view.is_attached(),
        containers: containers.map(|it| it.name.clone()).collect(),
        services: services.cloned().collect(),
        ingress: view.network.is_ingress,
        network: view.network.name,
        id: view.network.id,
        unchecked,
    })
}
