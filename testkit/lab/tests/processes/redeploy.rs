//! Five nodes without state are replaced under writes, as in a rolling deployment. Their seeds are one DNS name.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::e2e::http::{Connection, Reply};
use lab::e2e::process::{Process, SOON, Signal, binary, testkit_binary, until};
use lab::skip;
use serde_json::{Value, json};

use crate::demo::missing_namespaces;

const TABLE: &str = "/v1/networks/default/tables/t";

/// Script that lets a program look up names only in the files of the test.
const WITH_NAMES: &str = r#"mount --bind "$0/hosts" /etc/hosts && mount --bind "$0/nsswitch" /etc/nsswitch.conf && exec "$@""#;

struct Pod {
    process: Process,
    gossip: SocketAddr,
    http: SocketAddr,
}

struct Deployment {
    is_library: bool,
    dir: tempfile::TempDir,
    /// The pods that get writes.
    serving: Mutex<Vec<Pod>>,
    confirmed: Mutex<BTreeSet<String>>,
}

impl Pod {
    fn send(&self, method: &str, target: &str, body: &Value) -> Result<Reply> {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        Connection::open(self.http)?.send(method, target, &body)
    }

    /// Sends a request until the pod has its tables.
    fn ask(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let mut answer = Value::Null;
        until("the tables", SOON, || {
            let reply = self.send(method, &format!("{TABLE}/{path}"), body)?;
            answer = serde_json::from_str(&reply.body)?;
            Ok(reply.status != 503 && !reply.body.contains("not-attached"))
        })?;
        Ok(answer)
    }

    fn put(&self, key: &str, value: &str) -> Result<()> {
        let reply = self.send(
            "PUT",
            &format!("{TABLE}/entries/{key}"),
            &json!({"value": value}),
        )?;
        ensure!(reply.status < 300, "{reply:?}");
        Ok(())
    }

    /// Checks that the first answers of the pod have the flag of the operator, and all of some keys.
    fn check(&self, keys: &BTreeSet<String>) -> Result<()> {
        let default = json!({"writes": [{"op": "create", "key": "flag", "value": "b2Zm"}]});
        let created = self.ask("POST", "batch", &default)?;
        ensure!(created["accepted"] == 0, "{created}");
        let events = self
            .send("GET", &format!("{TABLE}/watch?follow=false"), &Value::Null)?
            .body;
        let data = events
            .lines()
            .filter_map(|it| serde_json::from_str::<Value>(it.strip_prefix("data:")?).ok());
        let found = BTreeSet::from_iter(data.filter_map(|it| Some(it["key"].as_str()?.to_owned())));
        ensure!(
            keys.is_subset(&found),
            "lost: {:?}",
            keys.difference(&found)
        );
        let flag = self.ask("GET", "entries/flag", &Value::Null)?;
        ensure!(flag["value"] == "b24=", "{flag}");
        Ok(())
    }
}

impl Deployment {
    fn start(&self, number: u8) -> Result<Pod> {
        let [.., high, low] = std::process::id().to_be_bytes();
        let ip = Ipv4Addr::new(
            127,
            high | 0x80,
            low,
            number + 100 * u8::from(self.is_library),
        );
        let gossip = SocketAddr::from((ip, 7_946));
        let mut command = Command::new("unshare");
        command
            .args(["--map-root-user", "--mount", "sh", "-c", WITH_NAMES])
            .arg(self.dir.path());
        if self.is_library {
            command
                .arg(testkit_binary()?)
                .args(["replica", &gossip.to_string(), "db"]);
        } else {
            command.arg(binary()?).args([
                "agent",
                "--join=db",
                "--network=default",
                "--network-diagnostic-port=0",
            ]);
            command.arg(format!("--bind-addr={ip}"));
        }
        let process = Process::start_command(command)?;
        let http = process
            .line("diagnostic server listening on ", 1)?
            .parse()?;
        Ok(Pod {
            process,
            gossip,
            http,
        })
    }

    /// Adds an address to the name. Those of stopped pods stay, as in a cache.
    fn publish(&self, pod: &Pod) -> Result<()> {
        let mut hosts = File::options()
            .append(true)
            .open(self.dir.path().join("hosts"))?;
        Ok(hosts.write_all(format!("{} db\n", pod.gossip.ip()).as_bytes())?)
    }

    fn add(&self, number: u8) -> Result<()> {
        let before = self
            .confirmed
            .lock()
            .expect("no thread has panicked")
            .clone();
        let pod = self.start(number)?;
        self.publish(&pod)?;
        pod.check(&before)?;
        self.serving
            .lock()
            .expect("no thread has panicked")
            .push(pod);
        Ok(())
    }

    fn stop_oldest(&self) -> Result<()> {
        let mut pod = self
            .serving
            .lock()
            .expect("no thread has panicked")
            .remove(0);
        let keys = ["small", "large"].map(|it| format!("{it}-{}", pod.gossip));
        if !self.is_library {
            pod.put(&keys[0], "")?;
            pod.put(&keys[1], &"A".repeat(4_000))?;
        }
        pod.process.signal(Signal::TERM)?;
        ensure!(
            pod.process.exit_code()? == Some(0),
            "{:?}",
            pod.process.log()
        );
        self.confirmed
            .lock()
            .expect("no thread has panicked")
            .extend(keys);
        Ok(())
    }

    /// Writes new keys through all pods in turn, until none is left.
    fn keep_writing(&self) -> Result<()> {
        for number in 0.. {
            let pods = self.serving.lock().expect("no thread has panicked");
            let Some(pod) = pods.get(number % pods.len().max(1)) else {
                break;
            };
            pod.put(&number.to_string(), "")?;
            drop(pods);
            self.confirmed
                .lock()
                .expect("no thread has panicked")
                .insert(number.to_string());
            thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    /// Replaces all pods twice: first with a spare one, and then without.
    fn replace_all(&self) -> Result<()> {
        for number in 6..11 {
            self.add(number)?;
            self.stop_oldest()?;
        }
        for number in 11..16 {
            self.stop_oldest()?;
            self.add(number)?;
        }
        self.add(16)
    }
}

fn redeploy(is_library: bool) -> Result<()> {
    if skip::if_missing(missing_namespaces())? {
        return Ok(());
    }
    let deployment = Deployment {
        is_library,
        dir: tempfile::tempdir()?,
        serving: Mutex::default(),
        confirmed: Mutex::default(),
    };
    fs::write(deployment.dir.path().join("hosts"), "")?;
    fs::write(deployment.dir.path().join("nsswitch"), "hosts: files\n")?;
    let pods = (1..6)
        .map(|it| deployment.start(it))
        .collect::<Result<Vec<_>>>()?;
    for pod in &pods {
        let probe = pod.send("GET", "/v1/ready", &Value::Null)?;
        ensure!(
            probe.status == 503 && probe.body.contains("no seed has an address"),
            "{probe:?}"
        );
    }
    pods.iter().try_for_each(|it| deployment.publish(it))?;
    for pod in &pods {
        until("the flag or its absence", SOON, || {
            let answer = pod.ask("GET", "entries/flag", &Value::Null)?;
            let members = pod.send("GET", "/v1/networks/default/peers", &Value::Null)?;
            let has_default = !is_library || answer["value"].is_string();
            Ok(has_default && members.body.matches(":7946").count() == 5)
        })?;
    }
    pods[0].put("flag?seen_by=all", "b24=")?;
    *deployment.serving.lock().expect("no thread has panicked") = pods;
    thread::scope(|scope| {
        let writer = scope.spawn(|| deployment.keep_writing());
        let replaced = deployment.replace_all();
        deployment
            .serving
            .lock()
            .expect("no thread has panicked")
            .clear();
        replaced.and(writer.join().expect("it does not panic"))
    })
}

#[test]
fn programs_are_replaced_without_a_loss() -> Result<()> {
    redeploy(true)
}

#[test]
fn agents_are_replaced_without_a_loss() -> Result<()> {
    redeploy(false)
}
