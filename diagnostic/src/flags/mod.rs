//! Command-line flags: the syntax of Docker's tools, and the flags for connecting to an agent.

mod secrets;

use std::any::TypeId;
use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::str::FromStr;

use clap::builder::BoolishValueParser;
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgAction, Command, Parser};

pub use self::secrets::refuse_secrets;
use crate::transport::unix::find_agent;
use crate::{Client, ClientFileError, ClientFiles};

/// Heading of these flags in `--help`.
const HEADING: &str = "Connection options";

/// Address and credentials for an agent.
#[derive(Clone, Debug, clap::Args)]
pub struct ServerArgs {
    /// Address or Unix socket of the agent [default: the Unix socket of an agent on this host]
    #[arg(long, value_name = "IP:PORT|PATH", help_heading = HEADING)]
    pub agent: Option<crate::ServerAddr>,
    /// Token file of the agent (--diagnostic-token-file); its first token is sent with every request
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    pub token_file: Option<PathBuf>,
    /// Certificate authorities for the agent's certificate, PEM; enables TLS
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    pub cacert: Option<PathBuf>,
    /// Client certificate, PEM
    #[arg(long, value_name = "FILE", requires_all = ["key", "cacert"], help_heading = HEADING)]
    pub cert: Option<PathBuf>,
    /// Private key of the client certificate, PEM
    #[arg(long, value_name = "FILE", requires = "cert", help_heading = HEADING)]
    pub key: Option<PathBuf>,
}

impl ServerArgs {
    /// Creates a client for the agent. Reads the files but opens no connection.
    pub fn client(&self) -> Result<Client, ClientFileError> {
        let mut client = Client::new(self.server());
        if let Some(path) = &self.token_file {
            client = client.with_token_file(path)?;
        }
        if let Some(roots) = &self.cacert {
            let identity = self.cert.clone().zip(self.key.clone());
            let roots = roots.clone();
            client = client.with_tls(&ClientFiles { roots, identity })?;
        }
        Ok(client)
    }

    /// Returns the address of the agent. If no address was given, looks for an agent on this host.
    pub(crate) fn server(&self) -> crate::ServerAddr {
        let named = self.agent.clone();
        named.unwrap_or_else(|| crate::ServerAddr::Unix(find_agent()))
    }
}

impl FromStr for crate::ServerAddr {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.starts_with('/') {
            return Ok(Self::Unix(text.into()));
        }
        if let Ok(addr) = text.parse::<SocketAddr>()
            && addr.port() > 0
        {
            return Ok(addr.into());
        }
        let (host, port) = text.rsplit_once(':').ok_or("the port is missing")?;
        let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if host.is_empty() || !host.bytes().all(is_name) {
            return Err("expected IP:PORT, [IP]:PORT for IPv6, or the path of a Unix socket");
        }
        let port = port.parse::<NonZeroU16>();
        let port = port.map_err(|_| "the port must be 1 to 65535")?;
        Ok(Self::Tcp(host.to_owned(), port.into()))
    }
}

/// Parses a command line as Docker's package `mflag` does. The first item of `args` is the name of the program.
///
/// * Long flags have one dash or two: `-net n`, `--net=n`. Letters can be grouped: `-vr`.
/// * Booleans have no value, or one after `=`: `-v=false`.
/// * Integers can be hexadecimal or octal: `0x1f`, `017`.
/// * The last of repeated flags counts.
/// * `--` ends the flags. If the last positional argument is declared with `trailing_var_arg`, the first argument that
///   is not a flag ends the flags too.
/// * An error contains the usage.
/// * A flag can have several names. Those declared with `alias` are deprecated: they are hidden and print a warning.
pub fn parse<A: Parser>(args: impl IntoIterator<Item = OsString>) -> Result<A, clap::Error> {
    let mut command = accept_boolean_values(A::command()).args_override_self(true);
    command.build();
    let (args, warnings) = translate(&command, args);
    refuse_secrets(&command, &args, &[])?;
    for warning in warnings {
        // Ignore a closed stderr, because the deprecated flag works without the warning.
        drop(writeln!(std::io::stderr(), "{warning}"));
    }
    let matches = command.try_get_matches_from_mut(&args);
    let parsed = matches.and_then(|mut matches| A::from_arg_matches_mut(&mut matches));
    parsed.map_err(|mut error| {
        if error.get(ContextKind::Usage).is_none() {
            let selected = args.iter().fold(&command, |command, arg| {
                command.find_subcommand(arg).unwrap_or(command)
            });
            let usage = selected.clone().render_usage();
            error.insert(ContextKind::Usage, ContextValue::StyledStr(usage));
        }
        error
    })
}

/// Makes all boolean flags accept `=true` and `=false`.
fn accept_boolean_values(command: Command) -> Command {
    let accept = |flag: Arg| {
        if !matches!(flag.get_action(), ArgAction::SetTrue) {
            return flag;
        }
        flag.action(ArgAction::Set)
            .num_args(0..=1)
            .require_equals(true)
            .value_name("BOOL")
            .value_parser(BoolishValueParser::new())
            .hide_possible_values(true)
            .default_missing_value("true")
            .default_value("false")
            .hide_default_value(true)
    };
    command
        .mut_args(accept)
        .mut_subcommands(accept_boolean_values)
}

/// Converts flags to clap's syntax: two dashes before long names, and values after `=`. Also returns the warnings about
/// deprecated flags.
fn translate(
    command: &Command,
    args: impl IntoIterator<Item = OsString>,
) -> (Vec<OsString>, Vec<String>) {
    let flags = flags(command);
    let ends_early = command.get_positionals().any(Arg::is_trailing_var_arg_set);
    let mut args = args.into_iter();
    let mut translated = Vec::from_iter(args.next());
    let mut warnings = Vec::new();
    while let Some(arg) = args.next() {
        let Some((name, value)) = arg.to_str().and_then(split) else {
            let is_end = ends_early || arg == "--";
            translated.push(arg);
            if is_end {
                break;
            }
            continue;
        };
        let (dashes, flag) = find(&flags, name);
        let mut value = value.map(OsString::from);
        if let Some(flag) = flag {
            if flag.get_action().takes_values() && !flag.is_require_equals_set() {
                value = value.or_else(|| args.next());
            }
            if is_integer(flag) {
                let decimal = value.as_deref().and_then(to_decimal);
                value = decimal.map(OsString::from).or(value);
            }
            warnings.extend(deprecation(flag, name));
        }
        let mut flag = OsString::from(format!("{dashes}{name}"));
        if let Some(value) = value {
            flag.push("=");
            flag.push(value);
        }
        translated.push(flag);
    }
    translated.extend(args);
    (translated, warnings)
}

/// Returns the flags of a command and its subcommands.
fn flags(command: &Command) -> Vec<&Arg> {
    let inner = command.get_subcommands().flat_map(flags);
    command.get_arguments().chain(inner).collect()
}

/// Splits a flag into its name and the value after `=`. Returns `None` for `-`, `--` and arguments without a dash.
fn split(arg: &str) -> Option<(&str, Option<&str>)> {
    let flag = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-'));
    let flag = flag.filter(|flag| !flag.is_empty())?;
    let parts = flag.split_once('=');
    Some(parts.map_or((flag, None), |(name, value)| (name, Some(value))))
}

/// Looks up the flag `name`. Returns the dashes that clap expects before the name, and the flag that would take a
/// following value. In a group of letters such as `-vr`, the value belongs to the last letter.
fn find<'a>(flags: &[&'a Arg], name: &str) -> (&'static str, Option<&'a Arg>) {
    let mut all = flags.iter().copied();
    let named = all.find(|flag| {
        let aliases = flag.get_all_aliases().unwrap_or_default();
        flag.get_long() == Some(name) || aliases.contains(&name)
    });
    let with_letter = |letter| flags.iter().find(|flag| flag.get_short() == Some(letter));
    let letters: Option<Vec<_>> = name.chars().map(with_letter).collect();
    match (named, letters) {
        (None, Some(letters)) => ("-", letters.last().map(|flag| **flag)),
        (named, _) => ("--", named),
    }
}

fn is_integer(flag: &Arg) -> bool {
    let value = flag.get_value_parser().type_id();
    let integers = [
        TypeId::of::<u16>(),
        TypeId::of::<u32>(),
        TypeId::of::<u64>(),
        TypeId::of::<i64>(),
    ];
    integers.iter().any(|integer| value == *integer)
}

/// Converts a hexadecimal or octal number.
fn to_decimal(value: &OsStr) -> Option<String> {
    let value = value.to_str()?;
    let (digits, radix) = match value.strip_prefix("0x") {
        Some(digits) => (digits, 16),
        None => (value.strip_prefix('0')?, 8),
    };
    let number = u64::from_str_radix(digits, radix).ok()?;
    Some(number.to_string())
}

/// Returns a warning if a name of the flag is deprecated.
fn deprecation(flag: &Arg, name: &str) -> Option<String> {
    flag.get_aliases()?.contains(&name).then(|| {
        let new = flag.get_long().unwrap_or_default();
        format!(
            "Warning: '-{name}' is deprecated, it will be replaced by '--{new}' soon. See usage."
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The flag in the examples on the page of `mflag`. Each example there is one of the first tests here.
    #[derive(Debug, Parser)]
    #[command(name = "example")]
    struct Example {
        /// a simple string
        #[arg(short, long, default_value = "")]
        string: String,
    }

    #[derive(Debug, Parser)]
    #[command(name = "example")]
    struct OldAndNew {
        /// a simple string
        #[arg(long, visible_alias = "oldflag", default_value = "")]
        newflag: String,
    }

    #[derive(Debug, Parser)]
    #[command(name = "example")]
    struct Deprecated {
        /// a simple string
        #[arg(long, alias = "oldflag", default_value = "")]
        newflag: String,
    }

    #[derive(Debug, Parser)]
    #[command(name = "example")]
    struct Mixed {
        #[arg(short, long)]
        bal: bool,
        #[arg(short)]
        other: bool,
        #[arg(short, long, default_value_t = -1)]
        integer: i64,
        #[arg(trailing_var_arg = true)]
        rest: Vec<String>,
    }

    fn run<A: Parser>(line: &str) -> Result<A, clap::Error> {
        parse(line.split(' ').map(OsString::from))
    }

    /// Returns the line of the help that describes the flag.
    fn help<A: Parser + std::fmt::Debug>() -> String {
        let help = run::<A>("./example -h").unwrap_err();
        assert_eq!(help.exit_code(), 0);
        let help = help.render().to_string();
        let mut lines = help.lines().map(str::trim);
        let line = lines.find(|line| line.contains("a simple string"));
        line.expect("a line for the flag").to_owned()
    }

    fn warnings<A: Parser>(line: &str) -> Vec<String> {
        translate(&A::command(), line.split(' ').map(OsString::from)).1
    }

    #[test]
    fn both_short_and_long_flag_version() {
        let short: Example = run("./example -s red").unwrap();
        let long: Example = run("./example --string blue").unwrap();
        assert_eq!([short.string, long.string], ["red", "blue"]);
    }

    #[test]
    fn multiple_names_for_the_same_option() {
        assert!(help::<Example>().starts_with("-s, --string <STRING> "));
    }

    #[test]
    fn long_name_with_one_dash() {
        for flag in ["-s", "-string", "--string"] {
            let args: Example = run(&format!("./example {flag} red")).unwrap();
            assert_eq!(args.string, "red");
        }
    }

    #[test]
    fn old_and_new_name() {
        let help = help::<OldAndNew>();
        assert!(
            help.contains("--newflag") && help.contains("--oldflag"),
            "{help}"
        );
        for flag in ["-oldflag", "--newflag"] {
            let line = format!("./example {flag} str");
            assert_eq!(run::<OldAndNew>(&line).unwrap().newflag, "str");
            assert_eq!(warnings::<OldAndNew>(&line), [""; 0]);
        }
    }

    #[test]
    fn name_hidden_from_the_usage() {
        let help = help::<Deprecated>();
        assert!(
            help.contains("--newflag") && !help.contains("oldflag"),
            "{help}"
        );
        let line = "./example -oldflag str";
        assert_eq!(run::<Deprecated>(line).unwrap().newflag, "str");
        let warning = "Warning: '-oldflag' is deprecated, it will be replaced by '--newflag' soon. See usage.";
        assert_eq!(warnings::<Deprecated>(line), [warning]);
        assert_eq!(warnings::<Deprecated>("./example -newflag str"), [""; 0]);
    }

    #[test]
    fn booleans_are_grouped_and_have_a_value_only_after_an_equals_sign() {
        for (line, expected) in [
            ("-b", (true, false, 0)),
            ("-b=false", (false, false, 0)),
            ("-bal -b=0", (false, false, 0)),
            ("--bal=T", (true, false, 0)),
            ("-b false", (true, false, 1)),
            ("-bo", (true, true, 0)),
            ("-bo=false", (true, false, 0)),
            ("-boi 1 -b=f", (false, true, 0)),
        ] {
            let args: Mixed = run(&format!("./example {line}")).unwrap();
            assert_eq!((args.bal, args.other, args.rest.len()), expected, "{line}");
        }
    }

    #[test]
    fn integers_have_a_sign_or_a_prefix() {
        for (text, integer) in [("-5", -5), ("0x1f", 31), ("017", 15), ("0", 0), ("10", 10)] {
            let args: Mixed = run(&format!("./example -integer {text}")).unwrap();
            assert_eq!(args.integer, integer);
        }
        assert_eq!(run::<Example>("./example -s 017").unwrap().string, "017");
    }

    #[test]
    fn flags_end_at_two_dashes_or_another_argument() {
        for (line, rest) in [
            ("-integer 5 -- -b -integer", "-b -integer"),
            ("-integer=5 a -b -integer 7", "a -b -integer 7"),
            ("--integer 5 - -- -b", "- -- -b"),
        ] {
            let args: Mixed = run(&format!("./example {line}")).unwrap();
            assert_eq!((args.bal, args.integer), (false, 5), "{line}");
            assert_eq!(args.rest.join(" "), rest);
        }
    }

    #[test]
    fn invalid_flags_are_refused() {
        for (line, word) in [
            ("-c", "-c"),
            ("-integre 1", "'--integer'"),
            ("-=1", "-="),
            ("---bal", "---bal"),
            ("-b=maybe", "maybe"),
            ("-integer", "--integer"),
            ("-integer 0x", "0x"),
        ] {
            let error = run::<Mixed>(&format!("./example {line}")).unwrap_err();
            assert_eq!(error.exit_code(), 2);
            let text = error.render().to_string();
            let (message, _) = text.split_once("Usage: example").expect("a usage");
            assert!(message.contains(word), "{line}: {message}");
        }
    }

    #[test]
    fn servers_are_addresses_or_names_with_a_port() {
        for (text, host, port) in [
            ("192.0.2.1:2000", "192.0.2.1", 2000),
            ("[::1]:1", "::1", 1),
            ("node-1.example:80", "node-1.example", 80),
        ] {
            let addr: crate::ServerAddr = text.parse().unwrap();
            assert_eq!(addr, crate::ServerAddr::Tcp(host.to_owned(), port));
        }
        let socket: crate::ServerAddr = "/run/x.sock".parse().unwrap();
        assert_eq!(socket, crate::ServerAddr::Unix("/run/x.sock".into()));
        for text in [
            "",
            "host",
            ":1",
            "::1",
            "a b:1",
            "host:70000",
            "host:0",
            "127.0.0.1:0",
            "http://x:1",
        ] {
            assert!(text.parse::<crate::ServerAddr>().is_err(), "{text}");
        }
    }
}
