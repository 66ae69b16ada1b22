//! `networkdb config`: shows, changes and validates the config file.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use base::input::SmallFile;
use base::quote::one_line;
use base::secret::hide_secrets;
use daemon::process::print_line;
use daemon::settings::address::read_stored;
use daemon::settings::args::AgentArgs;
use daemon::settings::{canonical, parse_config, printed, read_config, secrets};
use daemon::state::turn::Turn;
use daemon::supervisor::check_settings;
use libnetwork::fault::shown;
use rustix::process::{Signal, kill_process};
use serde_json::Value;
use tempfile::NamedTempFile;

use super::home::{Config, Home};
use super::start::{go_back, resume, start_agent};
use super::{effective, root, service};
use crate::commands::args::{ConfigAction, ConfigArgs};

/// Runs the command.
pub(crate) async fn config(args: &ConfigArgs) -> Result<()> {
    let path = args
        .config
        .clone()
        .unwrap_or_else(|| Home::default().config());
    let is_change = matches!(
        args.action,
        ConfigAction::Set { .. } | ConfigAction::Unset { .. }
    );
    let _turns = take_turns(args, &path, is_change)?;
    if args.config.is_none() && !path.exists() {
        Home::default().restore_config()?;
        ensure!(
            path.exists(),
            "{}. To use another file, name it with --config",
            daemon::NO_CLUSTER
        );
    }
    if is_change && args.config.is_none() {
        resume(&Home::default()).await?;
        Home::default().finish_upgrade()?;
    }
    let (before, after) = match &args.action {
        ConfigAction::Get { key, stored } => {
            let home = args.config.is_none().then(Home::default);
            return get((&path, home.as_ref()), key.as_deref(), *stored).await;
        }
        ConfigAction::Check => {
            secrets::refuse(&path)?;
            if args.config.is_none() {
                // Read the file through `Home` first, because the errors of `Home` include a remedy.
                Home::default().read_config()?;
            }
            check_settings(&read_config(&path)?)
                .with_context(|| format!("config file {}", path.display()))?;
            print_line(&format!("{} is valid", path.display()));
            return Ok(());
        }
        ConfigAction::Set { settings } => {
            let before = read(&path)?;
            let mut after = before.clone();
            after.extend(parse_settings(settings)?);
            (before, after)
        }
        ConfigAction::Unset { keys } => {
            let before = read(&path)?;
            keys.iter()
                .filter(|it| !before.contains_key(*it))
                .try_for_each(|it| check_key(it))?;
            let mut after = before.clone();
            after.retain(|key, _| !keys.contains(key));
            (before, after)
        }
    };
    change(args.config.as_deref(), &before, &after).await
}

/// Waits until no other command changes the config file at `path`, if this one may write it.
fn take_turns(args: &ConfigArgs, path: &Path, is_change: bool) -> Result<Vec<Turn>> {
    let mut turns = Vec::new();
    if args.config.is_none() && (is_change || !path.exists()) {
        turns.push(root::take_turn()?);
    } else if is_change {
        // The errors of `read` say more about a wrong path.
        read(path)?;
        let path = fs::canonicalize(path).with_context(|| path.display().to_string())?;
        if fs::canonicalize(Home::default().config()).is_ok_and(|own| own == path) {
            turns.extend(root::take_turn_if_root()?);
        }
        turns.push(Turn::to_edit(&path)?);
    }
    Ok(turns)
}

/// Returns settings in the spelling that every release reads.
pub(super) fn canonical_all(mut config: Config) -> Result<Config> {
    for (key, value) in &mut config {
        *value = canonical(key, value)?;
    }
    Ok(config)
}

/// Prints settings. `home` is given if the file is the config file of this host's agent.
async fn get(
    (path, home): (&Path, Option<&Home>),
    key: Option<&str>,
    is_stored: bool,
) -> Result<()> {
    read_config(path)?;
    let mut config = read(path)?;
    config.retain(|_, value| !value.is_null());
    let stored = canonical_all(config)?;
    let mut config = match is_stored {
        true => stored.clone(),
        false => effective::all(stored.clone(), home).await?,
    };
    let Some(key) = key else {
        if !is_stored {
            printed::mark(&mut config, &stored);
        }
        print_line(&hide_secrets(&serde_json::to_string_pretty(&config)?));
        return Ok(());
    };
    check_key(key)?;
    if config.get(key).is_none_or(Value::is_null) {
        ensure!(!is_stored, "{key} is not set in the file");
        return effective::refuse_unset(key);
    }
    print_line(&describe(config.get(key)));
    Ok(())
}

/// Reads a file whose keys and values may be wrong, so that a command can correct them.
fn read(path: &Path) -> Result<Config> {
    let text = SmallFile::open(path).and_then(SmallFile::text);
    match (
        text.ok().and_then(|it| serde_json::from_str(&it).ok()),
        read_config(path),
    ) {
        // Refuse a duplicate key, because writing the file again would drop one of its two values.
        (_, Err(error))
            if error
                .root_cause()
                .to_string()
                .starts_with("duplicate field") =>
        {
            Err(error)
        }
        (Some(config), _) => Ok(printed::settings_in(config)),
        (None, Err(error)) => Err(error),
        (None, Ok(_)) => bail!("{} has changed while it was read", path.display()),
    }
}

/// Refuses an unknown key, and names the most similar one.
fn check_key(key: &str) -> Result<()> {
    let all: Config = serde_json::from_value(serde_json::to_value(AgentArgs::default())?)?;
    match all
        .keys()
        .min_by_key(|it| strsim::damerau_levenshtein(it, key))
    {
        Some(similar) if similar != key => bail!(
            "there is no setting {}; the most similar one is {similar}",
            shown(key)
        ),
        Some(_) | None => Ok(()),
    }
}

/// Reads `KEY VALUE` and `KEY=VALUE`.
fn parse_settings(words: &[String]) -> Result<Config> {
    let mut words = words.iter().map(String::as_str);
    let mut settings = Config::new();
    while let Some(word) = words.next() {
        let pair = word.split_once('=').or_else(|| Some((word, words.next()?)));
        let (key, text) = pair.with_context(|| format!("{} needs a value", shown(word)))?;
        check_key(key)?;
        let value = match serde_json::from_str::<Value>(text) {
            Ok(json) if json.is_array() || json.is_object() => json,
            // Only input that looks like JSON gets a JSON error. `[fd00::1]:7947`, for example, is a string.
            Err(error) if text.starts_with('{') || text.starts_with("[\"") => {
                bail!("{key}: invalid JSON: {error}")
            }
            // Make a path absolute, because the agent has another working directory.
            Ok(_) | Err(_) if is_path(key) => {
                serde_json::to_value(std::path::absolute(text).context(key.to_owned())?)?
            }
            Ok(_) | Err(_) => text.into(),
        };
        ensure!(
            settings
                .insert(key.to_owned(), canonical(key, &value)?)
                .is_none(),
            "{key} is given twice"
        );
    }
    Ok(settings)
}

fn is_path(key: &str) -> bool {
    effective::flag(key).is_some_and(|it| it.get_value_hint() == clap::ValueHint::AnyPath)
}

fn describe(value: Option<&Value>) -> String {
    match value {
        None => "(not set)".to_owned(),
        Some(Value::String(text)) => one_line(&hide_secrets(text)),
        Some(other) => one_line(&hide_secrets(&other.to_string())),
    }
}

/// Validates and writes new settings. Writes them to `file` if it is given, or else to the config file of this host's
/// agent.
async fn change(file: Option<&Path>, before: &Config, after: &Config) -> Result<()> {
    let text = serde_json::to_string_pretty(after)? + "\n";
    parse_config(&text)
        .and_then(|it| check_settings(&it))
        .context("nothing has changed")?;
    let keys = before
        .keys()
        .chain(after.keys().filter(|it| !before.contains_key(*it)));
    let changed: Vec<&str> = keys
        .map(String::as_str)
        .filter(|it| before.get(*it) != after.get(*it))
        .collect();
    let result = match file {
        _ if changed.is_empty() => "nothing to change",
        Some(path) => {
            replace(path, &text).with_context(|| format!("cannot write {}", path.display()))?;
            "The file is written."
        }
        None => apply(before, after, &changed).await?,
    };
    for key in changed {
        print_line(&format!(
            "{}: {} -> {}",
            one_line(key),
            describe(before.get(key)),
            describe(after.get(key))
        ));
    }
    print_line(result);
    Ok(())
}

/// Replaces the content of a file atomically. Keeps its owner, its mode and the symbolic links to it.
fn replace(path: &Path, text: &str) -> Result<()> {
    let path = fs::canonicalize(path)?;
    let old = path.metadata()?;
    let mut new = NamedTempFile::new_in(path.parent().context("it is not a file")?)?;
    fchown(&new, Some(old.uid()), Some(old.gid()))?;
    new.as_file().set_permissions(old.permissions())?;
    new.write_all(text.as_bytes())?;
    base::file::replace(new.as_file(), new.path(), &path)?;
    new.disable_cleanup(true);
    Ok(())
}

/// Returns the reason why a setting of this host must not change; `None` if the change is allowed. Most refused changes
/// would cut off the host or its containers.
fn refusal(key: &str, before: &Config, after: &Config) -> Option<String> {
    let value = |config: &Config| {
        canonical(key, config.get(key)?)
            .ok()
            .filter(|it| !it.is_null())
    };
    let old = value(before);
    let new = value(after);
    let cluster = |name: &Option<Value>| name.clone().unwrap_or_else(|| "default".into());
    Some(match key {
        "state-dir" | "key-file" if before.contains_key(key) => format!(
            "changing {key} could cut this host off. Run `networkdb down`, move the files, and edit agent.json"
        ),
        "cluster" if cluster(&old) != cluster(&new) => "changing the setting cluster would cut this host off, because hosts with different cluster names reject each other. To rename the cluster, run `networkdb down` on all hosts, and edit agent.json on each".to_owned(),
        "data-path-dir" => "changing data-path-dir would cut off the containers of this host".to_owned(),
        "diagnostic-socket" if new.is_some() && service::has_systemd() => {
            "the unit networkdb.service sets diagnostic-socket".to_owned()
        }
        "encrypted" if new.is_some() => "encrypted is a setting of the whole cluster, which each start of this agent would overwrite. Use `networkdb up --encrypted` or `networkdb up --encrypted=false`".to_owned(),
        _ => return None,
    })
}

/// Applies new settings to the agent of this host, and returns a line that describes the result.
async fn apply(before: &Config, after: &Config, changed: &[&str]) -> Result<&'static str> {
    if let Some(reason) = changed.iter().find_map(|key| refusal(key, before, after)) {
        bail!("nothing has changed: {reason}");
    }
    let home = Home::default();
    let Some(agent) = service::agent_process(&home)? else {
        home.write_config(after)?;
        return Ok("No agent runs. `networkdb up` starts it with these settings.");
    };
    // Apply a new log level by a reload, because a restart could end the behavior that the operator wants to see in the
    // log.
    if changed == ["log-level"] {
        home.write_config(after)?;
        kill_process(agent, Signal::HUP)
            .context("the file is written, but the agent has not read it")?;
        return Ok("The agent reloads its settings.");
    }
    if agent.is_init() {
        home.write_config(after)?;
        return Ok("To apply the settings, restart this container.");
    }
    let address = read_stored(home.dir());
    home.request_config(after)?;
    service::stop(&home)?;
    let written = home.write_config(after);
    match (written, start_agent(&home).await) {
        (Ok(()), Ok(())) => Ok("The agent has restarted with these settings."),
        (Err(error), _) => Err(error),
        (Ok(()), Err(error)) => Err(go_back(&home, (before, address), error).await?),
    }
}
