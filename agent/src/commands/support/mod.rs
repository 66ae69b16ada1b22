//! `networkdb support`: collects diagnostic data of the agent and of this host in one archive, and prints a summary.
//!
//! `collect` stores the responses of the agent, `host` lists the commands for the kernel state, and `command` runs them.
//! `docker` adds the networks of Docker. `scrub` removes keys from every text, and `user_data` what users have
//! written. `summary` prints the findings of the agent.

mod archive;
mod collect;
mod command;
mod docker;
mod host;
mod scrub;
mod summary;
mod user_data;

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use archive::{Archive, Piece};
use base::input::SmallFile;
use base::tasks::now;
use collect::Collector;
use command::{CommandResult, Outcome, Spec};
use daemon::process::signals::Signals;
use daemon::process::{print_line, unix_time};
use daemon::routes::info::PublicSettings;
use daemon::settings::{read_config, system_hostname};
use daemon::text::names;
use futures_util::future::join_all;
use libnetwork::fault::shown;
use scrub::Scrubber;
use summary::Facts;
use user_data::Detail;

use crate::commands::args::SupportArgs;

/// Number of concurrent commands.
const COMMANDS: usize = 4;

/// Time after which no further network namespace is read.
const NAMESPACES_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs the command.
pub(crate) async fn run(args: &SupportArgs) -> Result<ExitCode> {
    let mut signals = Signals::listen()?;
    tokio::select! {
        code = collect(args) => code,
        // Dropping the archive removes the unfinished file.
        () = signals.stop() => bail!("stopped by a signal, no archive was written"),
    }
}

async fn collect(args: &SupportArgs) -> Result<ExitCode> {
    let client = args.server.client()?;
    let host = system_hostname();
    let time = unix_time().as_secs();
    let stamp = stamp(time);
    let name = format!("networkdb-support-{}-{stamp}", names::file(&host));
    let output = args.output.clone();
    // Use an absolute path, because in a container the user does not know the current directory.
    let output = output.map_or_else(|| std::path::absolute(format!("{name}.tar.gz")), Ok)?;
    let mut archive = Archive::create(&output, &top(&output, &name), time, scrubber(args)?)?;
    let mut facts = Facts::default();

    progress(&format!("reading the agent at {}", client.addr()));
    Collector::new(&client, &mut archive, &mut facts, detail(args))
        .run()
        .await?;
    if let Some(path) = &args.config {
        add_config(path, &mut archive, &mut facts)?;
    }
    docker::add(&mut archive, &mut facts, detail(args)).await?;
    add_host(&mut archive, &mut facts).await?;
    if archive.omitted > 0 {
        let count = archive.omitted;
        facts
            .cut
            .push(format!("the archive is full, {count} files are missing"));
    }

    let head = format!(
        "networkdb support {}, {} at {stamp}, agent {}",
        env!("CARGO_PKG_VERSION"),
        shown(&host),
        client.addr()
    );
    let text = summary::render(&head, &facts, detail(args));
    archive.add(&piece("summary.txt", "networkdb support", text.clone()))?;
    let files = archive.finish()?;
    let end = format!("{files} files in {}", output.display());
    for line in text.lines().chain([end.as_str()]) {
        match output == Path::new("-") {
            // Print to stderr, because the archive is written to stdout.
            true => progress(line),
            false => print_line(line),
        }
    }
    Ok(ExitCode::from(summary::exit_code(&facts)))
}

fn detail(args: &SupportArgs) -> Detail {
    match (args.redact, args.user_data) {
        (true, _) => Detail::Redacted,
        (false, false) => Detail::Own,
        (false, true) => Detail::UserData,
    }
}

/// Creates the scrubber, which also removes the tokens of the token file.
fn scrubber(args: &SupportArgs) -> Result<Scrubber> {
    let mut scrubber = Scrubber::default();
    scrubber.detail = detail(args);
    if let Some(path) = &args.server.token_file {
        let text = SmallFile::open(path)
            .and_then(SmallFile::text_lossy)
            .with_context(|| format!("token file {}", path.display()))?;
        let tokens = text.lines().map(str::trim);
        for token in tokens.filter(|line| !line.starts_with('#')) {
            scrubber.remove(token);
        }
    }
    Ok(scrubber)
}

/// Returns the name of the top directory in the archive: the archive's file name without its extension.
fn top(output: &Path, name: &str) -> String {
    let file = output.file_name().unwrap_or_default().to_string_lossy();
    let bare = file
        .strip_suffix(".tar.gz")
        .or_else(|| file.strip_suffix(".tgz"));
    match bare.unwrap_or(&file) {
        "" | "-" => name.to_owned(),
        bare => names::file(bare),
    }
}

/// Adds the settings of the config file. The text of an invalid file is omitted, because it may contain a secret.
fn add_config(path: &Path, archive: &mut Archive, facts: &mut Facts) -> Result<()> {
    let text = match read_config(path) {
        Ok(args) => PublicSettings::of(&args).json(),
        Err(_) => {
            let text = format!("{} is not a valid config file", path.display());
            facts.cut.push(text.clone());
            text + "; `networkdb agent --config FILE` prints the error\n"
        }
    };
    archive.add(&piece(
        "config-file.json",
        &path.display().to_string(),
        text,
    ))
}

/// Adds the output of the commands, on the host and in its network namespaces.
async fn add_host(archive: &mut Archive, facts: &mut Facts) -> Result<()> {
    progress("reading the kernel state of this host");
    facts.host.is_limited = !host::is_root();
    let specs = [host::host_commands(), host::namespace_commands()].concat();
    add_commands("host", &specs, archive, facts).await?;
    let namespaces = host::namespaces();
    facts.host.namespaces = namespaces.found.len() + namespaces.omitted;
    let start = now();
    let mut omitted = namespaces.omitted;
    for namespace in &namespaces.found {
        if start.elapsed() > NAMESPACES_TIMEOUT {
            omitted += 1;
            continue;
        }
        let name = shown(&namespace.name);
        progress(&format!("reading network namespace {name}"));
        let Some(prefix) = namespace.prefix() else {
            facts.host.missing.insert("nsenter".into());
            continue;
        };
        let specs = host::namespace_commands();
        let specs: Vec<_> = specs.iter().map(|spec| spec.with_prefix(&prefix)).collect();
        add_commands(&namespace.dir, &specs, archive, facts).await?;
    }
    if omitted > 0 {
        facts
            .cut
            .push(format!("{omitted} network namespaces are missing"));
    }
    Ok(())
}

/// Runs commands, a few at a time, and adds their output.
async fn add_commands(
    dir: &str,
    specs: &[Spec],
    archive: &mut Archive,
    facts: &mut Facts,
) -> Result<()> {
    for some in specs.chunks(COMMANDS) {
        let results = join_all(some.iter().map(|spec| spec.run(command::TIMEOUT))).await;
        for (spec, result) in some.iter().zip(results) {
            add_facts(spec, &result, facts);
            archive.add(&Piece {
                path: format!("{dir}/{}.txt", spec.name),
                source: spec.line(),
                text: result.text,
                taken: result.taken,
            })?;
        }
    }
    Ok(())
}

fn add_facts(spec: &Spec, result: &CommandResult, facts: &mut Facts) {
    let reason = match result.outcome {
        Outcome::Done => return,
        Outcome::Missing | Outcome::Failed if spec.is_optional => return,
        Outcome::Missing => {
            facts.host.missing.insert(spec.program().to_owned());
            return;
        }
        Outcome::Failed => "failed",
        Outcome::TimedOut => "timed out",
    };
    facts.host.failed.push((spec.line(), reason));
}

fn piece(path: &str, source: &str, text: String) -> Piece {
    Piece {
        path: path.to_owned(),
        source: source.to_owned(),
        text,
        taken: Duration::ZERO,
    }
}

/// Formats a Unix time as `20260102T030405Z`.
fn stamp(seconds: u64) -> String {
    let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds));
    time.to_string().replace(['-', ':'], "")
}

/// Prints a line on stderr.
fn progress(line: &str) {
    // Ignore errors: the archive is useful even if stderr is closed.
    drop(writeln!(std::io::stderr(), "{line}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_in_utc() {
        for (seconds, text) in [
            (0, "19700101T000000Z"),
            (951_782_400, "20000229T000000Z"),
            (1_767_323_045, "20260102T030405Z"),
        ] {
            assert_eq!(stamp(seconds), text);
        }
    }

    #[test]
    fn directory_has_the_name_of_the_archive() {
        for (output, name) in [
            ("/tmp/x.tar.gz", "x"),
            ("x.tgz", "x"),
            ("x", "x"),
            ("-", "name"),
            (".tar.gz", "name"),
            ("a b.tar.gz", "a%20b"),
        ] {
            assert_eq!(top(Path::new(output), "name"), name);
        }
    }

    #[test]
    fn invalid_config_file_is_not_quoted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.json");
        std::fs::write(&path, r#"{"token": "hunter2-hunter2"}"#).unwrap();
        let output = dir.path().join("x.tar.gz");
        let mut archive = Archive::create(&output, "x", 0, Scrubber::default()).unwrap();
        let mut facts = Facts::default();
        add_config(&path, &mut archive, &mut facts).unwrap();
        assert_eq!(facts.cut.len(), 1);
        assert!(!facts.cut[0].contains("hunter2"));
    }
}
