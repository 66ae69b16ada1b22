//! The features through `networkdb table`, and the same work through `etcdctl`. The time of the command counts too.

use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::binary;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;

use super::servers::Server;
use super::{GROUP, Op, Subject, key, new_group, prefix};

pub(super) struct Shell {
    server: Server,
    /// The path of `networkdb`; `None` for `etcdctl`.
    program: Option<PathBuf>,
    value: String,
}

impl Shell {
    pub(super) fn table(server: Server) -> Result<Self> {
        let program = Some(binary()?);
        Ok(Self {
            program,
            ..Self::etcdctl(server)
        })
    }

    pub(super) fn etcdctl(server: Server) -> Self {
        Self {
            server,
            program: None,
            value: server.shape.value(),
        }
    }

    /// Returns the command for the words of `networkdb table`, or for those of `etcdctl`.
    fn command(&self, ours: &str, theirs: &str) -> Command {
        let addr = self.server.addr;
        let (mut command, words) = match &self.program {
            Some(program) => (
                Command::new(program),
                format!("table {ours} --agent {addr}"),
            ),
            None => (
                Command::new("etcdctl"),
                format!("{theirs} --endpoints {addr}"),
            ),
        };
        command.args(words.split(' ')).stdin(Stdio::null());
        command
    }

    fn run(&self, ours: &str, theirs: &str) -> Result<String> {
        let output = self
            .command(ours, theirs)
            .output()
            .context("start the command")?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    fn put(&self, place: &str, key: &str, options: &str) -> Result<()> {
        let value = &self.value;
        self.run(
            &format!("put {place} {key} {value}{options}"),
            &format!("put {key} {value}"),
        )
        .map(drop)
    }

    /// Starts a watch, and ends it after the existing entries.
    fn watch(&self, keys: &str, expected: usize) -> Result<()> {
        let mut command = self.command(&format!("watch bench table {keys} --existing"), "");
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        let lines = BufReader::new(child.stdout.take().context("stdout is piped")?).lines();
        let count = lines.take(expected).count();
        child.kill()?;
        child.wait()?;
        ensure!(count == expected);
        Ok(())
    }
}

impl Subject for Shell {
    fn prepare(&mut self, op: Op) -> Result<bool> {
        Ok(match op {
            Op::Get | Op::Prefix | Op::List | Op::Put | Op::CreateAndDelete => true,
            Op::PutLasting | Op::DeletePrefix => true,
            Op::FirstPrefix | Op::Page | Op::Batch | Op::Notify => false,
            _ => self.program.is_some(),
        })
    }

    fn perform(&mut self, op: Op, group: usize) -> Result<()> {
        let (first, entries) = (key(group, 0), self.server.shape.entries);
        let read = |prefix: &str| {
            let text = self.run(
                &format!("ls bench table {prefix} --prefix -o json"),
                &format!("get {prefix} --prefix"),
            )?;
            anyhow::Ok(text.matches("service/").count())
        };
        match op {
            Op::Get => ensure!(
                self.run(&format!("get bench table {first}"), &format!("get {first}"))?
                    .contains(&self.value)
            ),
            Op::Prefix => ensure!(read(&prefix(group))? == GROUP),
            Op::List => ensure!(read("service/")? == entries),
            Op::Count => ensure!(self.run("ls bench", "")?.contains(&entries.to_string())),
            Op::WatchKey => self.watch(&first, 1)?,
            Op::WatchPrefix => self.watch(&format!("{} --prefix", prefix(group)), GROUP)?,
            Op::PutExpiring => self.put("bench table", &first, " --owned --ttl 1h")?,
            Op::PutLasting => self.put("pair lasting", &first, "")?,
            Op::UpdateIf => {
                let entry = self.run(&format!("get bench table {first} -o json"), "")?;
                let entry: serde_json::Value = serde_json::from_str(&entry)?;
                let version = entry["version"].as_str().context("the version")?;
                self.put(
                    "bench table",
                    &first,
                    &format!(" --owned --if-version {version}"),
                )?;
            }
            Op::CreateAndDelete => {
                let key = key(new_group(group), 0);
                self.put("bench table", &key, " --owned")?;
                self.run(&format!("rm bench table {key}"), &format!("del {key}"))?;
            }
            Op::DeletePrefix => {
                for member in 0..GROUP {
                    self.put("bench table", &key(new_group(group), member), " --owned")?;
                }
                let prefix = prefix(new_group(group));
                let count = self.run(
                    &format!("rm bench table {prefix} --prefix"),
                    &format!("del {prefix} --prefix"),
                )?;
                ensure!(count.trim() == "10");
            }
            Op::Confirmed => self.put("pair table", &first, " --owned --seen-by 1")?,
            _ => self.put("bench table", &first, " --owned")?,
        }
        Ok(())
    }

    fn cpu_time(&self) -> Result<Duration> {
        let commands = getrusage(UsageWho::RUSAGE_CHILDREN)?;
        let micros = (commands.user_time() + commands.system_time()).num_microseconds();
        Ok(self.server.cpu_time()? + Duration::from_micros(micros.try_into()?))
    }
}
