//! `narad user`. A password is never passed on the command line.

use crate::cluster::noting_finalization;
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::number::whole;
use crate::terminal::output::{print_result, print_warning, render_table, table_with_headers};
use crate::terminal::secrets::close_stdout_to_others;
use narad_core::access::{Grant, Secret};
use narad_core::features::Feature;
use narad_core::plural::count_with_noun;
use narad_wire::client::{AccessKey, NewSecret};
use narad_wire::error::{ErrorCode, code_name};
use narad_wire::view::UserView;
use serde_json::{Value, json};
use std::io::IsTerminal;

/// The subcommands of `narad user`.
#[derive(Debug, clap::Subcommand)]
pub enum UserCommand {
    /// Add a user; asks for a password, or reads it from standard input
    Add {
        /// The user and the kind of login
        #[command(flatten)]
        who: UserCredentialArgs,
        /// As in produce:orders, 'consume:orders.*', 'create:tmp.*' or admin
        #[arg(value_name = "GRANT", value_parser = grant)]
        grants: Vec<String>,
        /// Succeed if the user exists, and leave the grants and the login as they are
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List the users and their grants
    List,
    /// Give a user grants
    Grant(GrantArgs),
    /// Take grants away; running polls end within seconds
    ///
    /// This is refused while the user could still read a revoked topic's records in a child or in a
    /// dead-letter topic. Revoke the grant on that topic in the same command, or end the copying.
    Revoke(GrantArgs),
    /// Replace a user's password, token or access key, and end the logins made with it
    Passwd(UserCredentialArgs),
    /// Limit the partitions that a user may create
    Quota {
        /// The user
        name: String,
        /// Partitions of all topics that the user has created; 0 lifts the quota
        #[arg(long, value_name = "N", value_parser = whole::<u32>(..))]
        partitions: u32,
    },
    /// Delete a user
    ///
    /// The user's certificates and schedules never work again. So a later user of this name needs a
    /// password, token or access key, and can be added only once another user has deleted those
    /// schedules or set them again.
    Delete {
        /// The user
        name: String,
    },
}

/// A user, and how to log in.
#[derive(Debug, clap::Args)]
pub struct UserCredentialArgs {
    /// The user
    name: String,
    /// Print a new random token instead of asking for a password; a file that gets it is closed to
    /// other accounts
    #[arg(long)]
    token: bool,
    /// Only a certificate logs in (narad cert user); refused for the name of a deleted user
    #[arg(long, conflicts_with = "token")]
    no_password: bool,
    /// Print a new id and secret with which SQS clients sign, instead of asking for a password; a
    /// file that gets them is closed to other accounts
    #[arg(long, conflicts_with_all = ["token", "no_password"])]
    access_key: bool,
}

/// A user and grants.
#[derive(Debug, clap::Args)]
pub struct GrantArgs {
    /// The user
    name: String,
    /// ACTION:PATTERN; the actions are produce, read, consume, create and admin
    #[arg(value_name = "GRANT", required = true, value_parser = grant)]
    grants: Vec<String>,
}

fn grant(text: &str) -> Result<String, String> {
    Ok(text.parse::<Grant>()?.to_string())
}

impl UserCredentialArgs {
    /// The secret that the options ask for. A password is prompted for twice on a terminal, or else
    /// is the first line of standard input.
    fn secret(&self, in_context: &str) -> CliResult<NewSecret> {
        if self.token {
            return Ok(NewSecret::Token);
        }
        if self.no_password {
            return Ok(NewSecret::None);
        }

        let mut password = String::new();
        if std::io::stdin().is_terminal() {
            password =
                rpassword::prompt_password(format!("New password of {}{in_context}: ", self.name))?;
            if password != rpassword::prompt_password("Again: ")? {
                return Err(CliError::usage(
                    "the passwords differ",
                    "nothing was changed; try again",
                ));
            }
        } else {
            let mut line = Vec::new();
            std::io::BufRead::read_until(&mut std::io::stdin().lock(), b'\n', &mut line)
                .map_err(|error| CliError::file_access("standard input".as_ref(), &error))?;
            let text = narad_wire::text::utf8(&line).map_err(|why| {
                CliError::new(
                    "file",
                    format!("the password: {why}"),
                    "nothing was changed",
                )
            })?;
            password.push_str(text);
        }

        match password.trim_end_matches(['\r', '\n']) {
            "" => Err(CliError::usage(
                "no password",
                "write it to standard input, or say --token or --no-password",
            )),
            line => Ok(NewSecret::Password(Secret(line.into()))),
        }
    }
}

fn listed(users: &[UserView]) -> String {
    let mut rows = table_with_headers(&["user", "login", "grants"]);
    for user in users {
        let mut grants = user.grants.join(" ");
        if user.quota_partitions > 0 {
            grants += &format!(
                " (quota: {})",
                count_with_noun(user.quota_partitions, "partition", "partitions")
            );
        }
        rows.add_row([&user.name, &user.login, &grants]);
    }
    render_table(&rows)
}

/// Creates an access key and prints it as environment variables. The secret is never shown again.
async fn new_key(
    session: &CliSession,
    name: &str,
    grants: Option<&[String]>,
) -> CliResult<(Value, String)> {
    let (user, AccessKey { id, secret }) = session.set_access_key(name, grants).await?;
    let mut value = json!(user);
    value["access_key_id"] = json!(id);
    value["secret_access_key"] = json!(secret.0);
    Ok((
        value,
        format!("AWS_ACCESS_KEY_ID={id}\nAWS_SECRET_ACCESS_KEY={}", secret.0),
    ))
}

/// Prints the result of `user add --if-not-exists` if the user exists, and returns whether so.
async fn report_if_user_exists(
    session: &CliSession,
    name: &str,
    grants: &[String],
) -> CliResult<bool> {
    let users = session.users().await?;
    let Some(user) = users.iter().find(|user| user.name == name) else {
        return Ok(false);
    };

    let lacking = grants.iter().filter(|grant| !user.grants.contains(grant));
    let lacking = Vec::from_iter(lacking.cloned()).join(", ");
    if !lacking.is_empty() {
        let warning = format!("{name} lacks {lacking}; narad user grant adds that");
        print_warning(&warning, session.json);
    }

    // A script takes what standard output has for the new token.
    if session.json {
        let mut value = json!(user);
        value["existed"] = true.into();
        print_result(true, &value, "")?;
    } else {
        stderr_line!("narad: user {name} exists; nothing was changed");
    }
    Ok(true)
}

pub(super) async fn run_user_command(session: &CliSession, command: UserCommand) -> CliResult {
    let UserCommand::Add {
        who,
        grants,
        if_not_exists: true,
    } = &command
    else {
        return carry_out(session, command).await;
    };

    // Looking comes first, so that no password is asked for in vain.
    let name = who.name.clone();
    let grants = grants.clone();
    if report_if_user_exists(session, &name, &grants).await? {
        return Ok(());
    }

    // Another machine's run of the same playbook may have been quicker.
    let added = carry_out(session, command).await;
    let is_refused = added
        .as_ref()
        .is_err_and(|error| error.code == code_name(ErrorCode::Refused));
    if is_refused && report_if_user_exists(session, &name, &grants).await? {
        return Ok(());
    }
    added
}

async fn carry_out(session: &CliSession, command: UserCommand) -> CliResult {
    let granted = match &command {
        UserCommand::Add { grants, .. } => grants.as_slice(),
        UserCommand::Grant(args) => args.grants.as_slice(),
        _ => &[],
    };
    let features = granted
        .iter()
        .filter_map(|text| text.parse::<Grant>().ok()?.feature());
    let needed = features.map(Feature::since).max();

    noting_finalization(session, needed, call_and_print(session, command)).await
}

async fn call_and_print(session: &CliSession, command: UserCommand) -> CliResult {
    let mut secret_owner = None;
    if let UserCommand::Add { who: login, .. } | UserCommand::Passwd(login) = &command
        && (login.token || login.access_key)
    {
        close_stdout_to_others()?;
        secret_owner = Some(login.name.clone());
    }

    let render_user = |user: UserView| (json!(user), listed(&[user]));
    let mut token = Secret::default();
    let (mut value, mut text) = match command {
        UserCommand::List => {
            let users = session.users().await?;
            (json!({ "users": users }), listed(&users))
        }
        UserCommand::Add {
            who: login, grants, ..
        } if login.access_key => new_key(session, &login.name, Some(&grants)).await?,
        UserCommand::Passwd(login) if login.access_key => {
            new_key(session, &login.name, None).await?
        }
        UserCommand::Add {
            who: login, grants, ..
        } => {
            let (user, new_token) = session
                .add_user(&login.name, &grants, &login.secret(&session.in_context)?)
                .await?;
            token = new_token;
            render_user(user)
        }
        UserCommand::Grant(args) => {
            render_user(session.change_grants(&args.name, &args.grants, &[]).await?)
        }
        UserCommand::Revoke(args) => {
            render_user(session.change_grants(&args.name, &[], &args.grants).await?)
        }
        UserCommand::Passwd(login) => {
            token = session
                .set_secret(&login.name, &login.secret(&session.in_context)?)
                .await?;
            (
                json!({ "name": login.name }),
                format!("the login of {} is changed", login.name),
            )
        }
        UserCommand::Quota { name, partitions } => {
            render_user(session.set_quota(&name, partitions).await?)
        }
        UserCommand::Delete { name } => {
            let schedules = crate::schedule::names_set_by(session, &name).await;
            session.delete_user(&name).await?;

            let mut text = format!("user {name} is deleted");
            if !schedules.is_empty() {
                text +=
                    "\nthese schedules no longer run, so set them as another user or delete them: ";
                text += &schedules.join(", ");
            }
            (json!({ "deleted": name, "schedules": schedules }), text)
        }
    };

    // Print only the token, so that the output can be redirected to a file. The token is never
    // shown again.
    if !token.0.is_empty() {
        value["token"] = json!(token.0);
        text = token.0;
    }
    print_result(session.json, &value, text).map_err(|error| match secret_owner {
        Some(name) => secret_is_lost(&name, &error),
        None => error,
    })
}

fn secret_is_lost(name: &str, cause: &CliError) -> CliError {
    CliError::new(
        &cause.code,
        format!("{name} has a new secret now, which is lost: {cause}"),
        format!("let an administrator run narad user passwd {name}, with output that works"),
    )
}
