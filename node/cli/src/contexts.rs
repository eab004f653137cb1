//! Which cluster a command talks to, and as whom: flags, then variables, then the user's saved
//! context.
//!
//! A context holds paths and names, never a secret. A saved choice that cannot be followed is an
//! error, since the default address may be another cluster.

use crate::error::{CliError, CliResult};
use crate::terminal::output::{BufferedStdout, ProgressDisplay, render_table, table_with_headers};
use clap::Args;
use narad_core::ids::NodeId;
use narad_text::units::parse_seconds;
use narad_text::user_input::spelling::{closest_known_name, did_you_mean_hint};
use narad_text::user_input::{self, tilde_path_parser};
use narad_wire::credentials::{Credentials, Secret, Sources, read_text};
use narad_wire::tls::TlsMode;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{ErrorKind, IsTerminal};
use std::path::PathBuf;
use std::time::Duration;

pub const DEFAULT_SERVER: &str = "127.0.0.1:7420";

/// The options for TLS and the login.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Global options for the login")]
pub struct LoginArgs {
    /// A saved context (default: the one chosen with narad context use)
    #[arg(long, global = true, env = "NARAD_CONTEXT", value_name = "NAME")]
    context: Option<String>,
    /// Directory with ca.crt; turns TLS on
    #[arg(long, global = true, env = "NARAD_CERTS_DIR", value_name = "DIR", value_parser = tilde_path_parser())]
    pub certs_dir: Option<PathBuf>,
    /// Whether to use TLS; default: required with --certs-dir, else off
    #[arg(
        long,
        global = true,
        env = "NARAD_TLS",
        value_name = "off|optional|required"
    )]
    tls: Option<TlsMode>,
    /// Log in as this user: with a password if one is given, else with user.NAME.crt, else ask
    #[arg(long, global = true, env = "NARAD_USER", value_name = "NAME")]
    user: Option<String>,
    /// File with the password; or set NARAD_PASSWORD
    #[arg(long, global = true, env = "NARAD_PASSWORD_FILE", value_name = "FILE", value_parser = tilde_path_parser())]
    password_file: Option<PathBuf>,
    /// File with a token; or set NARAD_TOKEN
    #[arg(long, global = true, env = "NARAD_TOKEN_FILE", value_name = "FILE", value_parser = tilde_path_parser())]
    token_file: Option<PathBuf>,
    /// Use this node's own certificate, which may do everything
    #[arg(long, global = true, env = "NARAD_AS_NODE", value_name = "ID")]
    as_node: Option<String>,
}

/// `narad context`.
#[derive(Debug, clap::Subcommand)]
pub enum ContextCommand {
    /// Save --server and the login options, for --context or narad context use
    Add {
        /// Its name
        name: String,
    },
    /// Make a context the default
    Use {
        /// Its name
        name: String,
    },
    /// List the contexts
    List,
    /// Delete a context
    Delete {
        /// Its name
        name: String,
    },
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Context {
    server: Vec<String>,
    #[serde(flatten)]
    sources: Sources,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Saved {
    current: Option<String>,
    contexts: BTreeMap<String, Context>,
}

fn is_set(name: &str) -> Option<PathBuf> {
    std::env::var_os(name)
        .filter(|value| !value.is_empty())
        .map(PathBuf::from)
}

/// Narad's directory below an XDG variable, or below its default in the home directory.
pub fn narad_xdg_dir(variable: &str, default: &str) -> Option<PathBuf> {
    Some(
        is_set(variable)
            .or_else(|| Some(std::env::home_dir()?.join(default)))?
            .join("narad"),
    )
}

fn path() -> Option<PathBuf> {
    Some(narad_xdg_dir("XDG_CONFIG_HOME", ".config")?.join("contexts.toml"))
}

/// Reads the saved contexts. Without their file there are none.
fn load() -> CliResult<Saved> {
    // A dangling symlink counts as an unreadable file, not as a missing one.
    let Some(path) = path().filter(|path| path.symlink_metadata().is_ok()) else {
        return Ok(Saved::default());
    };

    let file_error = |why: String| {
        CliError::new(
            "file",
            format!("{}: {why}", path.display()),
            "correct or delete the file",
        )
    };

    let text = read_text(&path)?;
    let table = user_input::parse_toml(&text).map_err(file_error)?;
    check_keys(&table, &Saved::default()).map_err(file_error)?;

    let contexts = table.get("contexts").and_then(toml::Value::as_table);
    for (name, context) in contexts.into_iter().flatten() {
        if let Some(context) = context.as_table() {
            check_keys(context, &Context::default())
                .map_err(|why| file_error(format!("context {name:?}: {why}")))?;
        }
    }

    toml::from_str(&text).map_err(|error| file_error(error.to_string()))
}

/// Refuses a key that `sample` has no field for. Serde's error would quote the line, which may hold
/// a secret.
fn check_keys(table: &toml::Table, sample: &impl Serialize) -> Result<(), String> {
    let sample = serde_json::json!(sample);
    let fields = sample.as_object().into_iter().flatten();
    let known: Vec<&str> = fields.map(|(name, _)| name.as_str()).collect();
    match table.keys().find(|key| !known.contains(&key.as_str())) {
        Some(key) => Err(format!(
            "the key {key:?} is none of {}{}",
            known.join(", "),
            did_you_mean_hint(key, known.iter().copied())
        )),
        None => Ok(()),
    }
}

impl Saved {
    fn get(&self, name: &str) -> CliResult<&Context> {
        self.contexts.get(name).ok_or_else(|| {
            let meant = did_you_mean_hint(name, self.contexts.keys().map(String::as_str));
            CliError::usage(
                format!("there is no context {name:?}{meant}"),
                "see narad context list",
            )
        })
    }

    /// The context selected by the flag or environment variable, or else the saved current one.
    fn chosen<'a>(&'a self, global: &'a GlobalArgs) -> CliResult<Option<(&'a str, &'a Context)>> {
        let (name, source, hint) = match (&global.login.context, &self.current) {
            (Some(name), _) => (
                name,
                "--context or NARAD_CONTEXT".into(),
                "see narad context list",
            ),
            (None, Some(name)) => (
                name,
                format!("current in {}", path().unwrap_or_default().display()),
                "choose one of narad context list with narad context use, or none with narad context delete",
            ),
            (None, None) => return Ok(None),
        };
        match self.get(name) {
            Ok(context) => Ok(Some((name, context))),
            Err(error) => Err(CliError::usage(
                format!("{source}: {}", error.message),
                hint,
            )),
        }
    }

    /// A warning if a command without --server and --context may go to a different cluster than the
    /// user expects.
    fn doubt(&self) -> Option<String> {
        let misspelling_warning = std::env::vars_os().find_map(|(name, value)| {
            let name = name.into_string().ok().filter(|_| !value.is_empty())?;
            let intended_name = match name.strip_prefix("NARAD_")? {
                "SERVER" | "CONTEXT" => return None,
                // The environment variable that the Go implementation of Narad uses.
                "ADDR" => "SERVER",
                word => closest_known_name(word, ["SERVER", "CONTEXT"])?,
            };
            Some(format!(
                "{name} is not read; did you mean NARAD_{intended_name}?"
            ))
        });

        if misspelling_warning.is_some() || self.current.is_some() {
            return misspelling_warning;
        }
        if !self.contexts.is_empty() {
            return Some(format!(
                "no context is in use, so this goes to {DEFAULT_SERVER}; see narad context use"
            ));
        }

        // If its directory cannot be searched, `load` has treated the file as missing.
        let path = path()?;
        let error = path.symlink_metadata().err()?;
        (error.kind() == ErrorKind::PermissionDenied).then(|| {
            format!(
                "cannot look for {}, so this goes to {DEFAULT_SERVER}: {error}",
                path.display()
            )
        })
    }
}

/// Merges the command-line options over the `saved` context.
fn merged(global: &GlobalArgs, saved: Context) -> CliResult<Context> {
    let options = global.login.clone();
    let saved_sources = saved.sources;
    let absolute =
        |path: Option<PathBuf>| path.map(|path| std::path::absolute(&path).unwrap_or(path));

    // Login options that name another identity replace the context's saved login as a whole.
    let names_other_identity = options.user.is_some()
        || options.as_node.is_some()
        || options.token_file.is_some()
        || is_set("NARAD_TOKEN").is_some();
    let saved_login = if names_other_identity {
        Sources::default()
    } else {
        saved_sources.clone()
    };
    let sources = Sources {
        certs_dir: absolute(options.certs_dir).or(saved_sources.certs_dir),
        tls: options.tls.or(saved_sources.tls),
        user: options.user.or(saved_login.user),
        as_node: options.as_node.or(saved_login.as_node),
        password_file: absolute(options.password_file).or(saved_login.password_file),
        token_file: absolute(options.token_file).or(saved_login.token_file),
    };

    let server = if !global.server.is_empty() {
        user_input::split_list(&global.server)
    } else if !saved.server.is_empty() {
        user_input::split_list(&saved.server)
    } else {
        vec![DEFAULT_SERVER.into()]
    };
    validate_server_addresses(&server)?;
    Ok(Context { server, sources })
}

/// Names the default context, if it alone decides where a command goes. A context that cannot be
/// used is reported later, when the command connects.
fn describe_default_context(global: &GlobalArgs) -> Option<String> {
    if global.login.context.is_some() || !global.server.is_empty() {
        return None;
    }

    let saved = load().ok()?;
    let (name, context) = saved.chosen(global).ok()??;
    let servers = context.server.join(",");
    Some(format!(
        "the default context {name:?} ({})",
        servers.escape_debug()
    ))
}

/// Says which cluster is meant, since the user may have chosen the default long ago.
pub fn announce_default_context(global: &GlobalArgs) {
    // With --json, scripts read totals and errors from standard error.
    if !global.json
        && let Some(context) = describe_default_context(global)
    {
        stderr_line!("narad: using {context}");
    }
}

/// The words with which a question names the default context; empty if that is not in use.
pub(crate) fn in_default_context(global: &GlobalArgs) -> String {
    match describe_default_context(global) {
        Some(context) => format!(" in {context}"),
        None => String::new(),
    }
}

/// The servers and credentials of a command.
pub fn resolve_servers_and_credentials(
    global: &GlobalArgs,
) -> CliResult<(Vec<String>, Credentials)> {
    let saved = load()?;
    let is_context_named = global.login.context.is_some();
    let context = match saved.chosen(global)? {
        Some((name, context)) if global.server.is_empty() && context.server.is_empty() => {
            return Err(CliError::usage(
                format!("the context {name:?} has no server"),
                "save it again with narad context add NAME --server HOST:PORT",
            ));
        }
        // Other servers may be another cluster, which must not get the saved login unasked.
        Some((_, context))
            if is_context_named
                || user_input::split_list(&global.server)
                    .iter()
                    .all(|server| context.server.contains(server)) =>
        {
            context.clone()
        }
        _ => Context::default(),
    };

    if !is_context_named
        && global.server.is_empty()
        && let Some(warning) = saved.doubt()
    {
        ProgressDisplay::new(global.json).print_notice(&warning);
    }
    warn_overridden_servers(global, is_context_named, &context.server);

    let Context { server, sources } = merged(global, context)?;
    let prompt_password = |user: &str| {
        if !std::io::stderr().is_terminal() {
            return None;
        }
        let in_context = in_default_context(global);
        let password = rpassword::prompt_password(format!("Password of {user}{in_context}: "));
        password.ok().map(Secret)
    };
    let credentials = sources.load(prompt_password).map_err(|error| {
        CliError::usage(error.to_string(), "narad --help lists the login options")
    })?;
    Ok((server, credentials))
}

pub(super) fn run_context_command(command: ContextCommand, global: &GlobalArgs) -> CliResult {
    let mut saved = load()?;
    let is_change = !matches!(command, ContextCommand::List);
    let is_addition = matches!(command, ContextCommand::Add { .. });
    match command {
        ContextCommand::List => {}
        ContextCommand::Add { name } => {
            NodeId::parse(&name).map_err(|error| {
                CliError::usage(format!("the name {error}"), "choose another one")
            })?;
            let context = merged(global, Context::default())?;
            if let Some(replaced_context) = saved.contexts.insert(name.clone(), context) {
                let servers = replaced_context.server.join(",");
                let note = format!("this replaces the context {name:?}, which was for {servers}");
                ProgressDisplay::new(global.json).print_notice(&note);
            }
        }
        ContextCommand::Use { name } => {
            saved.get(&name)?;
            saved.current = Some(name);
        }
        ContextCommand::Delete { name } => {
            // The current context's name can be deleted even if no such context is saved.
            if saved.current.take_if(|current| *current == name).is_none() {
                saved.get(&name)?;
            }
            saved.contexts.remove(&name);
        }
    }

    if is_change {
        let path = path()
            .ok_or_else(|| CliError::usage("there is no home directory", "set XDG_CONFIG_HOME"))?;
        let text = toml::to_string(&saved)
            .map_err(|error| CliError::usage(error.to_string(), "use paths in UTF-8"))?;
        crate::files::replace_atomically(&path, &text, 0o600)?;
    }

    // With `add`, the servers are what is being saved.
    if !is_addition && !global.server.is_empty() && !saved.contexts.is_empty() {
        let servers = global.server.join(",");
        let note = format!(
            "--server or NARAD_SERVER overrides the default context: commands go to {}",
            servers.escape_debug()
        );
        ProgressDisplay::new(global.json).print_notice(&note);
    }
    list(&saved, global)
}

/// Prints the saved contexts, and which one is in use.
fn list(saved: &Saved, global: &GlobalArgs) -> CliResult {
    let warn = |text: &str| ProgressDisplay::new(global.json).print_notice(text);
    let chosen = saved
        .chosen(global)
        .inspect_err(|error| warn(&error.message));
    let in_use = chosen.ok().flatten().map(|(name, _)| name);
    if in_use.is_some() && in_use != saved.current.as_deref() {
        warn("--context or NARAD_CONTEXT overrides the saved choice");
    }

    let mut out = BufferedStdout::new();
    let mut rows = table_with_headers(&["context", "in use", "server", "user", "certificates"]);
    for (name, Context { server, sources }) in &saved.contexts {
        let in_use_cell = if in_use == Some(name) { "yes" } else { "" };
        rows.add_row([
            name,
            in_use_cell,
            &server.join(","),
            sources.user.as_deref().unwrap_or_default(),
            &sources
                .certs_dir
                .clone()
                .unwrap_or_default()
                .to_string_lossy(),
        ]);
    }

    if global.json {
        out.write_json_line(saved)?;
    } else {
        out.write_line(render_table(&rows))?;
    }
    out.flush()
}

/// Options of every command.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// Nodes to ask; the first healthy one is used (default: the context's, or 127.0.0.1:7420)
    #[arg(
        long,
        global = true,
        env = "NARAD_SERVER",
        value_delimiter = ',',
        value_name = "HOST:PORT,…"
    )]
    pub server: Vec<String>,
    /// Machine-readable output: JSON, one document or one line per record
    #[arg(long, global = true)]
    pub json: bool,
    /// How long one call may take with its retries: seconds, or as in 500ms or 2m (default: 15s; a
    /// batch of produce, 60s)
    #[arg(long, global = true, value_name = "SECONDS", value_parser = parse_timeout)]
    pub timeout: Option<Duration>,
    /// Who connects, and how
    #[command(flatten)]
    pub login: crate::contexts::LoginArgs,
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let time = parse_seconds(text)?;
    let allowed = Duration::from_millis(100)..=Duration::from_secs(600);
    allowed
        .contains(&time)
        .then_some(time)
        .ok_or_else(|| "it can be 100ms to 10m".into())
}

/// Warns when `NARAD_SERVER` overrides the servers of an explicitly named context.
pub(super) fn warn_overridden_servers(global: &GlobalArgs, is_named: bool, saved: &[String]) {
    let servers = user_input::split_list(&global.server);
    let from_variable = std::env::var("NARAD_SERVER")
        .is_ok_and(|value| user_input::split_list(&[value]) == servers);
    if is_named && from_variable && servers.iter().any(|server| !saved.contains(server)) {
        ProgressDisplay::new(global.json).print_notice(&format!(
            "NARAD_SERVER overrides the context: this goes to {}, not to {}",
            servers.join(","),
            saved.join(",")
        ));
    }
}

/// Refuses malformed server addresses.
pub(super) fn validate_server_addresses(servers: &[String]) -> CliResult {
    let wrong = |why: String| {
        CliError::usage(
            why,
            "name a node's --listen address, as in --server 10.0.0.1:7420",
        )
    };
    if servers.is_empty() {
        return Err(wrong("--server is empty, not HOST:PORT".into()));
    }
    servers.iter().try_for_each(|server| {
        user_input::split_host_and_port(server)
            .map(drop)
            .map_err(wrong)
    })
}
