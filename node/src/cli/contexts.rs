//! Which cluster a command talks to, and as whom: flags, then variables, then the user's saved context.
//!
//! A context holds paths and names, never a secret.

use super::args::GlobalArgs;
use super::error::{CliError, CliResult};
use super::output::{Out, render, table};
use crate::typed::{self, path_parser};
use narad_core::ids::NodeId;
use narad_wire::credentials::{Credentials, Secret, Sources, read_text};
use narad_wire::tls::TlsMode;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::PathBuf;

pub(super) const DEFAULT_SERVER: &str = "127.0.0.1:7420";

/// The options for TLS and the login.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Login")]
pub struct LoginArgs {
    /// A saved context (default: the one of narad context use)
    #[arg(long, global = true, env = "NARAD_CONTEXT", value_name = "NAME")]
    context: Option<String>,
    /// Directory with ca.crt; turns TLS on
    #[arg(long, global = true, env = "NARAD_CERTS_DIR", value_name = "DIR", value_parser = path_parser())]
    pub(super) certs_dir: Option<PathBuf>,
    /// Default: required with --certs-dir, else off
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
    #[arg(long, global = true, env = "NARAD_PASSWORD_FILE", value_name = "FILE", value_parser = path_parser())]
    password_file: Option<PathBuf>,
    /// File with a token; or set NARAD_TOKEN
    #[arg(long, global = true, env = "NARAD_TOKEN_FILE", value_name = "FILE", value_parser = path_parser())]
    token_file: Option<PathBuf>,
    /// Use this node's own certificate, which may do everything
    #[arg(long, global = true, env = "NARAD_AS_NODE", value_name = "ID")]
    as_node: Option<String>,
}

/// `narad context`.
#[derive(Debug, clap::Subcommand)]
pub enum ContextCommand {
    /// Save --server and the login options; the first context is used from then on
    Add {
        /// Its name
        name: String,
    },
    /// Use a context from now on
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
pub(super) fn user_dir(variable: &str, default: &str) -> Option<PathBuf> {
    Some(
        is_set(variable)
            .or_else(|| Some(std::env::home_dir()?.join(default)))?
            .join("narad"),
    )
}

fn path() -> Option<PathBuf> {
    Some(user_dir("XDG_CONFIG_HOME", ".config")?.join("contexts.toml"))
}

fn load() -> CliResult<Saved> {
    let Some(path) = path().filter(|path| path.exists()) else {
        return Ok(Saved::default());
    };
    toml::from_str(&read_text(&path)?).map_err(|error| {
        CliError::new(
            "file",
            format!("{}: {error}", path.display()),
            "correct or delete the file",
        )
    })
}

fn unknown(name: &str) -> CliError {
    CliError::usage(
        format!("there is no context {name:?}"),
        "see narad context list",
    )
}

/// What the options say, with `saved` for the rest.
fn merged(global: &GlobalArgs, saved: Context) -> CliResult<Context> {
    let (given, old) = (global.login.clone(), saved.sources);
    let absolute =
        |path: Option<PathBuf>| path.map(|path| std::path::absolute(&path).unwrap_or(path));
    // Another identity replaces the saved one as a whole.
    let other = given.user.is_some()
        || given.as_node.is_some()
        || given.token_file.is_some()
        || is_set("NARAD_TOKEN").is_some();
    let who = if other {
        Sources::default()
    } else {
        old.clone()
    };
    let sources = Sources {
        certs_dir: absolute(given.certs_dir).or(old.certs_dir),
        tls: given.tls.or(old.tls),
        user: given.user.or(who.user),
        as_node: given.as_node.or(who.as_node),
        password_file: absolute(given.password_file).or(who.password_file),
        token_file: absolute(given.token_file).or(who.token_file),
    };
    let server = [&global.server, &saved.server]
        .into_iter()
        .find(|list| !list.is_empty())
        .map_or_else(|| vec![DEFAULT_SERVER.into()], |list| typed::list(list));
    super::connect::check_addresses(&server)?;
    Ok(Context { server, sources })
}

/// The servers and credentials of a command.
pub(super) fn resolve(global: &GlobalArgs) -> CliResult<(Vec<String>, Credentials)> {
    let mut saved = load()?;
    let context = match (&global.login.context, &saved.current) {
        (Some(name), _) => saved.contexts.remove(name).ok_or_else(|| unknown(name))?,
        // Other servers may be another cluster, which must not get the saved login unasked.
        (None, Some(name)) => saved
            .contexts
            .remove(name)
            .filter(|context| {
                typed::list(&global.server)
                    .iter()
                    .all(|one| context.server.contains(one))
            })
            .unwrap_or_default(),
        (None, None) => Context::default(),
    };
    let Context { server, sources } = merged(global, context)?;
    let ask = |user: &str| {
        std::io::stderr().is_terminal().then(|| {
            rpassword::prompt_password(format!("Password of {user}: "))
                .ok()
                .map(Secret)
        })?
    };
    let credentials = sources.load(ask).map_err(|error| {
        CliError::usage(error.to_string(), "narad --help lists the login options")
    })?;
    Ok((server, credentials))
}

pub(super) fn run(command: ContextCommand, global: &GlobalArgs) -> CliResult {
    let mut saved = load()?;
    let changes = !matches!(command, ContextCommand::List);
    match command {
        ContextCommand::List => {}
        ContextCommand::Add { name } => {
            NodeId::parse(&name).map_err(|error| {
                CliError::usage(format!("the name {error}"), "choose another one")
            })?;
            saved.current.get_or_insert(name.clone());
            saved
                .contexts
                .insert(name, merged(global, Context::default())?);
        }
        ContextCommand::Use { name } => {
            saved.contexts.get(&name).ok_or_else(|| unknown(&name))?;
            saved.current = Some(name);
        }
        ContextCommand::Delete { name } => {
            saved.contexts.remove(&name).ok_or_else(|| unknown(&name))?;
            saved.current.take_if(|current| *current == name);
        }
    }
    if changes {
        let path = path()
            .ok_or_else(|| CliError::usage("there is no home directory", "set XDG_CONFIG_HOME"))?;
        let text = toml::to_string(&saved)
            .map_err(|error| CliError::usage(error.to_string(), "use paths in UTF-8"))?;
        super::files::replace(&path, &text, 0o600)?;
    }
    let mut out = Out::new();
    let mut rows = table(&["context", "in use", "server", "user", "certificates"]);
    for (name, Context { server, sources }) in &saved.contexts {
        let used = if saved.current.as_ref() == Some(name) {
            "yes"
        } else {
            ""
        };
        rows.add_row([
            name,
            used,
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
        out.json(&saved)?;
    } else {
        out.line(render(&rows))?;
    }
    out.flush()
}
