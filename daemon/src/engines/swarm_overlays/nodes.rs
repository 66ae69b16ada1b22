//! Compares what the nodes of a swarm know of an overlay.
//!
//! Docker has no call for the view of another node. So a manager runs `ssd` once on each node, as a global service, and
//! reads the log of that service.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bollard::Docker;
use bollard::models::{NodeSpecAvailabilityEnum, NodeState, Task, TaskState};
use bollard::query_parameters::{ListTasksOptions, LogsOptions};
use futures_util::StreamExt as _;
use rand::TryRng as _;
use rand::rngs::SysRng;
use serde::Serialize;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use super::view::{Tasks, View, is_no_manager};
use super::{Overlay, SOCKET};

/// Environment variable that holds the id of the node in each task of the `ssd` service.
pub const NODE: &str = "SSD_NODE";

/// Last output line of a node that is attached to the network.
const END: &str = "end";
/// Last output line of a node that is not attached.
const UNATTACHED: &str = "unattached";

/// Number of consecutive comparisons that must all find a difference before it is reported.
const ROUNDS: usize = 3;
/// Pause between two comparisons.
const PAUSE: Duration = Duration::from_secs(2);

/// Longest wait for the tasks, which may have to pull their image.
const TASKS_MAX: Duration = Duration::from_secs(90);
/// Interval between two checks of the tasks.
const TASKS_PERIOD: Duration = Duration::from_millis(250);

/// Longest wait for the service log. The log never ends while one of the nodes is silent.
const LOG_MAX: Duration = Duration::from_secs(15);

/// Result of the comparison.
#[derive(Debug, Serialize)]
pub struct Comparison {
    pub network: String,
    /// The nodes that take tasks, sorted by id.
    pub nodes: Vec<Node>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct Node {
    pub id: String,
    pub name: String,
    /// Hash of the node's view. `None` if the node is not attached to the network, or has not answered.
    pub hash: Option<String>,
    /// The reason why the node has not answered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    pub differences: BTreeSet<String>,
    #[serde(skip)]
    lines: BTreeSet<String>,
}

/// Returns the lines that an `ssd` task prints on its node.
pub async fn own_lines(docker: &Docker, network: &str, node: &str) -> Result<Vec<String>> {
    let network = Overlay {
        id: network.to_owned(),
        ..Overlay::default()
    };
    let view = View::read(docker, &network).await?;
    let last = if view.is_attached() { END } else { UNATTACHED };
    let lines = lines_of(&view).into_iter().chain([last.to_owned()]);
    Ok(lines.map(|line| format!("{node} {line}")).collect())
}

/// Returns a line for each service and each endpoint. Details that differ between healthy nodes are left out.
fn lines_of(view: &View) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for (name, service) in &view.services {
        let ports: BTreeSet<String> = service
            .ports
            .iter()
            .map(|(port, target)| format!(" {port}:{target}"))
            .collect();
        let ports: String = ports.into_iter().collect();
        lines.extend(
            service
                .vip
                .map(|vip| format!("service {name} at {vip}{ports}")),
        );
        for task in &service.tasks {
            let kind = if name.is_empty() { "container" } else { "task" };
            let host = task.host.map_or("no node".to_owned(), |it| it.to_string());
            lines.insert(format!("{kind} {} at {} on {host}", task.name, task.ip));
        }
    }
    lines
}

/// Compares all nodes. `image` has this program as its entry point.
pub async fn compare(docker: &Docker, network: &Overlay, image: &str) -> Result<Comparison> {
    let mut nodes = compare_once(docker, network, image).await?;
    for _ in 1..ROUNDS {
        if nodes.iter().all(|it| it.differences.is_empty()) {
            break;
        }
        sleep(PAUSE).await;
        let mut next = compare_once(docker, network, image).await?;
        for node in &mut next {
            let earlier = nodes.iter().find(|it| it.id == node.id);
            node.differences
                .retain(|it| earlier.is_some_and(|earlier| earlier.differences.contains(it)));
        }
        nodes = next;
    }
    let network = network.name.clone();
    Ok(Comparison { network, nodes })
}

async fn compare_once(docker: &Docker, network: &Overlay, image: &str) -> Result<Vec<Node>> {
    let mut nodes = list_nodes(docker).await?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let service = json!({
        "Name": format!("ssd-{:08x}", SysRng.try_next_u32()?),
        "Mode": {"Global": {}},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": image,
                "Args": [network.id],
                "Env": [format!("{NODE}={}", "{{.Node.ID}}")],
                "Mounts": [{"Type": "bind", "Source": SOCKET, "Target": SOCKET}],
            },
            "RestartPolicy": {"Condition": "none"},
            "LogDriver": {"Name": "json-file"},
        },
    });
    let created = docker
        .create_service(serde_json::from_value(service)?, None)
        .await?;
    let service = created.id.context("the service has no id")?;
    let asked = tokio::select! {
        asked = ask(docker, &service, &mut nodes) => asked,
        _ = interrupt.recv() => Err(anyhow::anyhow!("interrupted")),
        _ = terminate.recv() => Err(anyhow::anyhow!("terminated")),
    };
    let removed = docker.delete_service(&service).await;
    removed.with_context(|| format!("run `docker service rm {service}`"))?;
    asked?;
    let tasks = Tasks::read(docker, &network.id).await?;
    judge(&mut nodes, &tasks.unwrap_or_default());
    Ok(nodes)
}

/// Returns the nodes, except drained ones. A node that would get no new task has its `reason` set.
async fn list_nodes(docker: &Docker) -> Result<Vec<Node>> {
    let all = match docker.list_nodes(None).await {
        Err(error) if is_no_manager(&error) => {
            bail!("only a manager can ask the other nodes; run this on one")
        }
        all => all?,
    };
    let nodes = all.into_iter().filter_map(|it| {
        let reason = match (it.spec?.availability?, it.status?.state?) {
            (NodeSpecAvailabilityEnum::DRAIN, _) => return None,
            (NodeSpecAvailabilityEnum::ACTIVE, NodeState::READY) => None,
            (availability, state) => Some(format!(
                "its state is {state}, and its availability {availability}"
            )),
        };
        Some(Node {
            id: it.id?,
            name: it
                .description
                .and_then(|it| it.hostname)
                .unwrap_or_default(),
            reason,
            ..Node::default()
        })
    });
    let mut nodes: Vec<Node> = nodes.collect();
    nodes.sort_by(|one, other| one.id.cmp(&other.id));
    Ok(nodes)
}

/// Waits for the tasks of a service, and reads their lines.
async fn ask(docker: &Docker, service: &str, nodes: &mut [Node]) -> Result<()> {
    let (mut tasks, mut waited): (Vec<Task>, _) = (Vec::new(), Duration::ZERO);
    let status = |tasks: &[Task], node: &Node| {
        let task = tasks
            .iter()
            .find(|it| it.node_id.as_ref() == Some(&node.id));
        task.and_then(|it| it.status.clone()).unwrap_or_default()
    };
    let ended = [TaskState::COMPLETE, TaskState::FAILED, TaskState::REJECTED].map(Some);
    while waited < TASKS_MAX
        && nodes
            .iter()
            .any(|it| it.reason.is_none() && !ended.contains(&status(&tasks, it).state))
    {
        sleep(TASKS_PERIOD).await;
        waited += TASKS_PERIOD;
        let filters = Some([("service".to_owned(), vec![service.to_owned()])].into());
        tasks = docker
            .list_tasks(Some(ListTasksOptions { filters }))
            .await?;
    }
    let options = LogsOptions {
        stdout: true,
        ..LogsOptions::default()
    };
    let mut parts = docker.service_logs(service, Some(options));
    let mut log = String::new();
    let read = async {
        while let Some(Ok(part)) = parts.next().await {
            log.push_str(&part.to_string());
        }
    };
    // After the timeout, a node whose last line is missing counts as silent.
    drop(timeout(LOG_MAX, read).await);
    for node in nodes.iter_mut().filter(|it| it.reason.is_none()) {
        if !node.take_lines(&log) {
            let error = status(&tasks, node).err;
            node.reason = Some(error.unwrap_or_else(|| "its task has not finished".to_owned()));
        }
    }
    Ok(())
}

impl Node {
    /// Takes this node's lines from the log of all nodes. Returns false if they are incomplete.
    fn take_lines(&mut self, log: &str) -> bool {
        let own = log
            .lines()
            .filter_map(|line| line.strip_prefix(&self.id)?.strip_prefix(' '));
        self.lines = own.map(str::to_owned).collect();
        if self.lines.remove(END) {
            let hash = Sha256::digest(
                self.lines
                    .iter()
                    .flat_map(|line| [line, "\n"])
                    .collect::<String>(),
            );
            self.hash = Some(hex::encode(hash));
        }
        self.hash.is_some() || self.lines.contains(UNATTACHED)
    }
}

/// Finds the differences of each attached node. Tasks are compared with the manager's view. Everything else is compared
/// with the view of the majority of the nodes.
fn judge(nodes: &mut [Node], tasks: &Tasks) {
    let attached = || nodes.iter().filter(|it| it.hash.is_some());
    let count = attached().count();
    let mut holders = BTreeMap::<String, usize>::new();
    for line in attached().flat_map(|it| &it.lines) {
        *holders.entry(line.clone()).or_default() += 1;
    }
    let task_of = |line: &str| {
        Some(
            line.strip_prefix("task ")?
                .split(' ')
                .next()?
                .rsplit('.')
                .next()?
                .to_owned(),
        )
    };
    let mut unknown = tasks.running.clone();
    for id in holders.keys().filter_map(|line| task_of(line)) {
        unknown.remove(&id);
    }
    for node in nodes.iter_mut().filter(|it| it.hash.is_some()) {
        let own: BTreeSet<String> = node.lines.iter().filter_map(|line| task_of(line)).collect();
        for (line, holders) in &holders {
            let has = node.lines.contains(line);
            let is_common = 2 * holders >= count;
            let difference = match task_of(line) {
                Some(id) if !tasks.alive.contains(&id) => has.then_some("has the ended"),
                Some(id) if !own.contains(&id) => {
                    tasks.running.contains_key(&id).then_some("lacks")
                }
                _ if has => (!is_common
                    && !task_of(line).is_some_and(|id| tasks.alive.contains(&id)))
                .then_some("alone has"),
                _ => is_common.then_some("lacks"),
            };
            node.differences
                .extend(difference.map(|it| format!("{it} {line}")));
        }
        let lacked = unknown
            .iter()
            .map(|(id, service)| format!("lacks task {id} of service {service}"));
        node.differences.extend(lacked);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the differences of three nodes. The tasks `a` and `b` run, and `s` stops.
    fn differences(lines: [&[&str]; 3]) -> Vec<String> {
        let mut nodes = ["n1", "n2", "n3"].map(|id| Node {
            id: id.to_owned(),
            ..Node::default()
        });
        for (node, lines) in nodes.iter_mut().zip(lines) {
            let log: String = lines
                .iter()
                .map(|line| format!("{} {line}\nn10 x\n", node.id))
                .collect();
            assert!(node.take_lines(&log));
        }
        let tasks = Tasks {
            running: ["a", "b"]
                .map(|id| (id.to_owned(), "web".to_owned()))
                .into(),
            alive: ["a", "b", "s"].map(str::to_owned).into(),
            ..Tasks::default()
        };
        judge(&mut nodes, &tasks);
        let all = nodes.iter().flat_map(|node| {
            node.differences
                .iter()
                .map(|it| format!("{} {it}", node.id))
        });
        all.collect()
    }

    #[test]
    fn manager_decides_about_tasks_and_the_majority_about_the_rest() {
        let a = "task web.1.a at 1";
        let b = "task web.2.b at 2";
        let vip = "service web at 9";
        let right: &[&str] = &[a, b, vip, END];
        assert_eq!(
            differences([right, &[a, b, vip, "task web.2.s at 3", END], &[UNATTACHED]]),
            [""; 0]
        );
        let cut: &[&str] = &[a, vip, END];
        assert_eq!(
            differences([cut, cut, right]),
            ["n1 lacks task web.2.b at 2", "n2 lacks task web.2.b at 2"]
        );
        assert_eq!(
            differences([cut, &[UNATTACHED], &[UNATTACHED]]),
            ["n1 lacks task b of service web"]
        );
        assert_eq!(
            differences([
                right,
                right,
                &[a, b, "service web at 8", "task web.3.x at 4", END]
            ]),
            [
                "n3 alone has service web at 8",
                "n3 has the ended task web.3.x at 4",
                "n3 lacks service web at 9"
            ]
        );
        assert_eq!(
            differences([right, right, &[a, "task web.2.b at 7", vip, END]]),
            ["n3 lacks task web.2.b at 2"]
        );
    }
}
