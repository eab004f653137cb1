//! The HTTP routes that manage users, compatible with Narad's Go implementation.

use super::bodies::{EmptyResponse, Json, NoQuery};
use super::call::HttpCall;
use super::reply::{HandlerResult, Problem};
use narad_core::access::{Action, Grant, Operation, Secret};
use narad_wire::client::NewSecret;
use narad_wire::error::WireFault;
use narad_wire::view::UserView;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Allowed {
    /// The granted action: `produce`, `read`, `consume`, `create` or `admin`.
    action: String,
    /// The grant's topics: names, or a prefix and `*`. `admin` without any is for everything.
    patterns: Option<Vec<String>>,
}

fn grants(list: Option<Vec<Allowed>>) -> Result<BTreeSet<Grant>, WireFault> {
    crate::api::users::parse_grants(list.into_iter().flatten().flat_map(
        |Allowed { action, patterns }| {
            match patterns.filter(|patterns| !patterns.is_empty()) {
                None => vec![action],
                Some(patterns) => patterns
                    .iter()
                    .map(|pattern| format!("{action}:{pattern}"))
                    .collect(),
            }
        },
    ))
}

#[derive(Serialize, JsonSchema)]
pub(super) struct User {
    username: String,
    grants: Vec<Allowed>,
    /// Whether the user has the `admin` grant on everything.
    root: bool,
    created_at_ms: u64,
    updated_at_ms: u64,
    /// How the user logs in: `password`, `token`, `access key` or `certificate`.
    login: String,
    /// How many partitions the topics that the user creates may have together; 0: no quota.
    quota_partitions: u32,
    /// The token; present only in the response that created it.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    /// The access key's id; present only in the response that created it.
    #[serde(skip_serializing_if = "Option::is_none")]
    access_key_id: Option<String>,
    /// The access key's secret; present only in the response that created it.
    #[serde(skip_serializing_if = "Option::is_none")]
    secret_access_key: Option<String>,
}

impl From<UserView> for User {
    fn from(view: UserView) -> Self {
        let grants = Action::ALL
            .map(Action::as_str)
            .into_iter()
            .filter_map(|action| {
                let patterns: Vec<String> = view
                    .grants
                    .iter()
                    .filter_map(|grant| Some(grant.strip_prefix(action)?.strip_prefix(':')?.into()))
                    .collect();
                (!patterns.is_empty()).then(|| Allowed {
                    action: action.into(),
                    patterns: Some(patterns),
                })
            });

        Self {
            grants: grants.collect(),
            root: view.grants.iter().any(|grant| grant == "admin:*"),
            username: view.name,
            created_at_ms: view.created_ms,
            updated_at_ms: view.updated_ms,
            login: view.login,
            quota_partitions: view.quota_partitions,
            token: None,
            access_key_id: None,
            secret_access_key: None,
        }
    }
}

pub(super) async fn list(
    call: &HttpCall<'_>,
    _: NoQuery,
    (): (),
) -> HandlerResult<Json<Vec<User>>> {
    Ok(Json(
        call.caller_api_session()
            .await?
            .list_users()
            .await?
            .into_iter()
            .map(User::from)
            .collect(),
    ))
}

pub(super) async fn describe(call: &HttpCall<'_>, _: NoQuery, (): ()) -> HandlerResult<Json<User>> {
    Ok(Json(
        call.caller_api_session()
            .await?
            .describe_user(call.args[0])
            .await?
            .into(),
    ))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewUser {
    username: String,
    password: Option<String>,
    /// Make a token in place of a password.
    #[serde(default)]
    token: bool,
    /// Make a key for SQS in place of a password.
    #[serde(default)]
    access_key: bool,
    grants: Option<Vec<Allowed>>,
}

pub(super) async fn add(
    call: &HttpCall<'_>,
    _: NoQuery,
    Json(request): Json<NewUser>,
) -> HandlerResult<Json<User, 201>> {
    let secret = match (request.password, request.token, request.access_key) {
        (Some(password), false, false) => NewSecret::Password(Secret(password)),
        (None, true, false) => NewSecret::Token,
        (None, false, true) => {
            let api = call.caller_api_session().await?;
            let grants = Some(grants(request.grants)?);
            let (user, key) = api.set_access_key(&request.username, grants).await?;
            return Ok(Json(User {
                access_key_id: Some(key.id),
                secret_access_key: Some(key.secret.0),
                ..user.into()
            }));
        }
        _ => {
            return Err(Problem::unparsable_request(
                "the body",
                "it needs either a password, \"token\": true or \"access_key\": true",
            ));
        }
    };

    let (user, token) = call
        .caller_api_session()
        .await?
        .add_user(&request.username, grants(request.grants)?, secret)
        .await?;
    Ok(Json(User {
        token: request.token.then_some(token.0),
        ..user.into()
    }))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewGrants {
    grants: Option<Vec<Allowed>>,
}

pub(super) async fn set_grants(
    call: &HttpCall<'_>,
    _: NoQuery,
    Json(new): Json<NewGrants>,
) -> HandlerResult<Json<User>> {
    Ok(Json(
        call.caller_api_session()
            .await?
            .change_grants(call.args[0], None, grants(new.grants)?)
            .await?
            .into(),
    ))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewPassword {
    new_password: String,
    /// The user's current password. Administrators can omit it.
    #[serde(default)]
    current_password: String,
}

pub(super) async fn set_password(
    call: &HttpCall<'_>,
    _: NoQuery,
    Json(new): Json<NewPassword>,
) -> HandlerResult<EmptyResponse> {
    let api = call.caller_api_session().await?;
    let name = call.args[0];
    if api.caller.who.user() == Some(name)
        && api
            .caller
            .is_denied(api.ctx(), Operation::ManageUsers, name)
    {
        api.check_password(name, &new.current_password).await?;
    }
    api.set_user_secret(name, NewSecret::Password(Secret(new.new_password)))
        .await?;
    Ok(EmptyResponse)
}

pub(super) async fn delete(
    call: &HttpCall<'_>,
    _: NoQuery,
    (): (),
) -> HandlerResult<EmptyResponse> {
    call.caller_api_session()
        .await?
        .delete_user(call.args[0])
        .await?;
    Ok(EmptyResponse)
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewQuota {
    /// Most partitions that the user may create; 0 removes the quota.
    partitions: u32,
}

pub(super) async fn set_quota(
    call: &HttpCall<'_>,
    _: NoQuery,
    Json(new): Json<NewQuota>,
) -> HandlerResult<Json<User>> {
    let user = call
        .caller_api_session()
        .await?
        .set_user_partition_quota(call.args[0], new.partitions)
        .await?;
    Ok(Json(user.into()))
}
