//! Reads the namespaces in which Docker keeps an overlay.
//!
//! | file | content |
//! |---|---|
//! | `1-ID` | VXLAN devices with a neighbour and a forwarding entry for each remote endpoint |
//! | `lb_ID`, `ingress_sbox` | the load balancer: VIPs, rules that mark packets, and an IPVS service for each mark |

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use bollard::Docker;
use overlay_sync::kernel::container::Namespace;
use overlay_sync::kernel::diagnosis::Tunnel;
use overlay_sync::program;

use super::view::View;

/// Directory of Docker's namespaces.
const DIR: &str = "/var/run/docker/netns";

/// The backends of iptables. Docker uses the backend of its host, but this program may run in a container with another
/// default, so both backends are read.
const BACKENDS: [&str; 2] = ["iptables-nft", "iptables-legacy"];

/// The parts of the kernel state that could be read.
#[derive(Debug, Default)]
pub(super) struct Kernel {
    pub(super) tunnels: Option<(PathBuf, Vec<Tunnel>)>,
    pub(super) balancer: Option<Balancer>,
    pub(super) host: Option<Host>,
    /// The rules of this node's tasks with published ports, by endpoint.
    pub(super) tasks: BTreeMap<String, Rules>,
    /// Namespaces that do not exist.
    pub(super) missing: Vec<&'static str>,
}

#[derive(Debug, Default)]
pub(super) struct Balancer {
    /// The balancer's addresses, each with its interface.
    pub(super) addresses: BTreeMap<IpAddr, String>,
    /// The weights of the backends, by mark. `None` if the kernel has no IPVS.
    pub(super) ipvs: Option<BTreeMap<u32, BTreeMap<IpAddr, u32>>>,
    pub(super) rules: Rules,
}

#[derive(Debug, Default)]
pub(super) struct Host {
    /// Names of the VXLAN devices.
    pub(super) tunnels: Vec<String>,
    pub(super) rules: Rules,
}

/// The rules of iptables in a namespace.
#[derive(Debug, Default)]
pub(super) struct Rules {
    /// Path of the namespace; `None` for the host.
    pub(super) namespace: Option<PathBuf>,
    /// The iptables program that changes these rules.
    pub(super) program: &'static str,
    /// The words of each rule, beginning with `-A`.
    pub(super) all: Vec<Vec<String>>,
}

impl Kernel {
    /// Reads the kernel state of an overlay. Each part that cannot be read is added to `unchecked`.
    pub(super) async fn read(
        docker: &Docker,
        view: &View,
        unchecked: &mut BTreeSet<String>,
    ) -> Self {
        let mut kernel = Self::default();
        let mut note = |what: &str, read: Result<()>| {
            unchecked.extend(read.err().map(|error| format!("{what}: {error:#}")));
        };
        note("this host", kernel.read_host(view));
        if !view.is_attached() {
            return kernel;
        }
        note("the forwarding entries", kernel.read_tunnels(view));
        if view.services.values().any(|it| it.vip.is_some()) || view.network.is_ingress {
            note("the load balancer", kernel.read_balancer(view));
        } else {
            // Ignore errors: if no service has a VIP, an unreadable balancer does no harm.
            drop(kernel.read_balancer(view));
        }
        let containers = view.containers.iter();
        for task in containers.filter(|it| view.network.is_ingress && !it.is_balancer()) {
            let read = read_task(docker, &task.id).await;
            let read = read.map(|rules| drop(kernel.tasks.insert(task.endpoint.clone(), rules)));
            note(&format!("the rules of task {}", task.name), read);
        }
        kernel
    }

    fn read_host(&mut self, view: &View) -> Result<()> {
        let mut host = open("/proc/self/ns/net".as_ref())?;
        let is_host = host.has_interface("docker_gwbridge")? || host.has_interface("docker0")?;
        ensure!(is_host, "this is not its network namespace; add --net=host");
        let tunnels = host.tunnels()?.into_iter().map(|it| it.name).collect();
        let rules = match view.network.is_ingress {
            true => Rules::read(&host, None)?,
            false => Rules::default(),
        };
        self.host = Some(Host { tunnels, rules });
        Ok(())
    }

    fn read_tunnels(&mut self, view: &View) -> Result<()> {
        let is_wanted = |name: &str| {
            let parts = name.split_once('-');
            parts.is_some_and(|(number, id)| {
                number.parse::<u32>().is_ok() && view.network.id.starts_with(id)
            })
        };
        match find(is_wanted)? {
            Some((path, mut namespace)) => self.tunnels = Some((path, namespace.tunnels()?)),
            None => self.missing.push("VXLAN devices"),
        }
        Ok(())
    }

    fn read_balancer(&mut self, view: &View) -> Result<()> {
        let wanted = match view.network.is_ingress {
            true => "ingress_sbox".to_owned(),
            false => format!("lb_{:.9}", view.network.id),
        };
        let Some((path, mut namespace)) = find(|name| name == wanted)? else {
            self.missing.push("load balancer");
            return Ok(());
        };
        let ipvs = match namespace.inside(|| fs::read_to_string("/proc/thread-self/net/ip_vs")) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            text => Some(parse_ipvs(&text.context("IPVS")?)),
        };
        self.balancer = Some(Balancer {
            addresses: namespace.all_addresses()?,
            rules: Rules::read(&namespace, Some(path))?,
            ipvs,
        });
        Ok(())
    }
}

async fn read_task(docker: &Docker, container: &str) -> Result<Rules> {
    let found = docker.inspect_container(container, None).await?;
    let key = found.network_settings.and_then(|it| it.sandbox_key);
    let key = PathBuf::from(key.unwrap_or_default());
    let path = Path::new(DIR).join(key.file_name().context("it has no namespace")?);
    Rules::read(&open(&path)?, Some(path))
}

/// Opens the first namespace whose file name `is_wanted` accepts. Tries all matches, because the files of destroyed
/// namespaces remain.
fn find(is_wanted: impl Fn(&str) -> bool) -> Result<Option<(PathBuf, Namespace)>> {
    let entries = fs::read_dir(DIR).with_context(|| format!("run as root, and mount {DIR}"))?;
    let mut failure = None;
    for entry in entries.flatten() {
        if entry.file_name().to_str().is_some_and(&is_wanted) {
            match open(&entry.path()) {
                Ok(namespace) => return Ok(Some((entry.path(), namespace))),
                Err(error) => failure = Some(error),
            }
        }
    }
    failure.map_or(Ok(None), Err)
}

fn open(path: &Path) -> Result<Namespace> {
    Namespace::open(path).map_err(|error| {
        let advice = if error.kind() == ErrorKind::PermissionDenied {
            "run as root, in a container with --privileged".to_owned()
        } else if error.kind() == ErrorKind::InvalidInput {
            "it has exited, or is newer than the container of this program".to_owned()
        } else {
            error.to_string()
        };
        anyhow!("{}: {advice}", path.display())
    })
}

/// Parses `/proc/net/ip_vs`: lines such as `FWM  00000101 rr` and `  -> 0A000103:0000  Masq  1  0  0`.
pub(super) fn parse_ipvs(text: &str) -> BTreeMap<u32, BTreeMap<IpAddr, u32>> {
    let mut services = BTreeMap::<u32, BTreeMap<IpAddr, u32>>::new();
    let mut mark = None;
    let hex = |text: &str| u32::from_str_radix(text.split(':').next()?, 16).ok();
    for line in text.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["FWM", number, ..] => {
                mark = hex(number);
                services.extend(mark.map(|mark| (mark, BTreeMap::new())));
            }
            ["->", address, _, weight, ..] => {
                if let (Some(mark), Some(ip), Ok(weight)) = (mark, hex(address), weight.parse()) {
                    services
                        .entry(mark)
                        .or_default()
                        .insert(Ipv4Addr::from(ip).into(), weight);
                }
            }
            _ => mark = None,
        }
    }
    services
}

impl Rules {
    fn read(namespace: &Namespace, path: Option<PathBuf>) -> Result<Self> {
        let installed = |names: &[&'static str]| -> Vec<_> {
            let find = |name: &&'static str| Some((*name, program::find(&format!("{name}-save"))?));
            names.iter().filter_map(find).collect()
        };
        let mut programs = installed(&BACKENDS);
        if programs.is_empty() {
            programs = installed(&["iptables"]);
        }
        let mut best = None::<Self>;
        let mut failure = "iptables-save is not installed".to_owned();
        for (name, program) in programs {
            let output = namespace.inside(|| -> io::Result<_> {
                program::output(&mut program::command(&program), "")
            })?;
            let rules = Self::parse(name, &String::from_utf8_lossy(&output.stdout));
            if !output.status.success() {
                failure = format!(
                    "{name}-save: {}",
                    String::from_utf8_lossy(&output.stderr).trim()
                );
            } else if best.as_ref().is_none_or(|it| it.rank() < rules.rank()) {
                best = Some(rules);
            }
        }
        let mut rules = best.context(failure)?;
        rules.namespace = path;
        Ok(rules)
    }

    pub(super) fn parse(program: &'static str, text: &str) -> Self {
        let lines = text.lines().filter(|line| line.starts_with("-A "));
        let words = |line: &str| line.split_whitespace().map(str::to_owned).collect();
        Self {
            namespace: None,
            all: lines.map(words).collect(),
            program,
        }
    }

    /// Returns a score for these rules. The iptables backend that Docker uses gets the highest score.
    fn rank(&self) -> (usize, usize) {
        let of_docker = self
            .all
            .iter()
            .filter(|rule| rule.iter().any(|it| it.starts_with("DOCKER")));
        (of_docker.count(), self.all.len())
    }

    /// Returns the rules that have all these options, each with its value.
    pub(super) fn with<'a>(
        &'a self,
        options: &'a [(&str, &str)],
    ) -> impl Iterator<Item = &'a Vec<String>> {
        self.all.iter().filter(move |rule| {
            let mut options = options.iter();
            options.all(|(name, value)| option(rule, name) == Some(value))
        })
    }
}

/// Returns the value of an option of a rule.
pub(super) fn option<'a>(rule: &'a [String], name: &str) -> Option<&'a str> {
    let mut words = rule.iter().skip_while(|word| *word != name);
    words.nth(1).map(String::as_str)
}
